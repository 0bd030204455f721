# The SQL of each schema version, in order
migrations: []
# The application is ready while this query succeeds.
query: SELECT 1
# With a node port, the release has an HTTP server that runs this statement for each request. :number is from the URL.
api: {nodePort: 0, statement: SELECT 1}
