package core

import (
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
)

// ParseMachineUUID returns the canonical form of a UUID from a request path.
func ParseMachineUUID(s string) (string, error) {
	uuid, err := api.ParseUUID(s)
	if err != nil {
		return "", api.Invalid("server_uuid", "%v", err)
	}
	return uuid, nil
}

// maxText is the maximum length in bytes of a short string that a booter sends, or that is part of a
// request's URL path. Messages from nodes have their own limits, in package admission.
const maxText = 256

// CheckText returns a validation error for the named field if its value s is too long or not printable.
func CheckText(field, s string) error {
	if len(s) > maxText || !utf8.ValidString(s) {
		return api.Invalid(field, "must be valid UTF-8 of at most %d bytes", maxText)
	}
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return api.Invalid(field, "must not contain control characters")
		}
	}
	return nil
}
