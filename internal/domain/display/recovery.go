package display

import "muster.internal/api"

// Repeated says whether a lost change was repeated, with the advice for one that took no access away.
func Repeated(c api.LostChange) string {
	if c.Revocation == "" && c.Note != "" {
		return c.Repeated() + ": " + c.Note
	}
	return c.Repeated()
}
