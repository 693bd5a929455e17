package provider

// PostgreSQLVerifier returns what PostgreSQL stores for an alphanumeric password.
func PostgreSQLVerifier(password string) (string, error) { return scramVerifier(password) }
