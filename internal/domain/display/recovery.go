package display

import "muster.internal/api"

// Repeated says whether a change that was lost in a restore of the database has been repeated. For a
// change that revoked no access, it appends the change's note, which advises the admin.
func Repeated(c api.LostChange) string {
	if c.Revocation == "" && c.Note != "" {
		return c.Repeated() + ": " + c.Note
	}
	return c.Repeated()
}
