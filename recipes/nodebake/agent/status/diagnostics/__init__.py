"""Write and send the diagnostic archives of `nodebake diagnose`, without secrets."""
