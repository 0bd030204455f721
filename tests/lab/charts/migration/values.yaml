# The hook runs this SQL.
statement: SELECT 1
