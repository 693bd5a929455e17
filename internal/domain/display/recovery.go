package display

import "muster.internal/api"

// Repeated returns text that says whether change c, which was lost when the database was restored from
// a backup, has been made again. If c revoked no access, the text ends with c.Note, which advises the admin.
func Repeated(c api.LostChange) string {
	if c.Revocation == "" && c.Note != "" {
		return c.Repeated() + ": " + c.Note
	}
	return c.Repeated()
}
