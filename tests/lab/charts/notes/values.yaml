# The SQL of each schema version, in order
migrations: []
# The application is ready while this query succeeds.
query: SELECT 1
