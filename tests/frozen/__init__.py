"""Real data that releases have stored, and the tests that open it. See README.md."""
