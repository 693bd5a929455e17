package resource

import (
	"slices"
	"strings"
	"unicode"
)

// Character sets for names. They replace regular expressions, which cost about 4 ms of
// CPU to compile at each start.
const (
	lowercase = "abcdefghijklmnopqrstuvwxyz"
	letters   = lowercase + "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	digits    = "0123456789"
	hexDigits = digits + "abcdef"
)

// A namePattern describes a valid name. The field first lists the characters that are allowed
// anywhere in the name, and the field rest lists further characters that are allowed except at the
// start. minLength must be at least 1.
type namePattern struct {
	first, rest          string
	minLength, maxLength int
}

var (
	packageName   = namePattern{letters + digits + "_", "+.@:-", 1, 128}
	versionText   = namePattern{letters + digits, ".+:~_^-", 1, 128}
	unitName      = namePattern{letters + digits + `:_.\@-`, "", 1, 255}
	containerName = namePattern{letters + digits, "_.-", 2, 128} // Docker's own rule
	actionName    = namePattern{lowercase + digits, "._-", 1, 64}
	accountNumber = namePattern{digits, "", 1, 10}
	variableName  = namePattern{letters + "_", digits, 1, MaxBytes}
	valueName     = namePattern{lowercase, digits + "_.", 1, 64}
	secretName    = namePattern{lowercase, digits + "_", 1, 48}
	providerName  = namePattern{lowercase, digits + "_", 1, MaxBytes}
)

func (s namePattern) matches(word string) bool {
	if len(word) < s.minLength || len(word) > s.maxLength {
		return false
	}
	return strings.Contains(s.first, word[:1]) && consistsOf(word, s.first+s.rest)
}

// consistsOf reports whether word consists of the given ASCII characters.
func consistsOf(word, characters string) bool { return strings.Trim(word, characters) == "" }

// isAccount reports whether word is a user or group name or ID.
func isAccount(word string) bool { return isAccountName(word) || accountNumber.matches(word) }

// isAccountName reports whether Debian's useradd(8), which is the most lenient, accepts word. If a
// node's useradd is stricter, the apply fails with the error from that program.
func isAccountName(word string) bool {
	if word == "" || len(word) > 255 || consistsOf(word, digits) {
		return false
	}
	if word == "." || word == ".." || strings.Contains("-+~", word[:1]) {
		return false
	}
	return !strings.ContainsFunc(word, func(r rune) bool {
		return strings.ContainsRune(":,/", r) || unicode.IsSpace(r) || unicode.IsControl(r)
	})
}

// isUUID reports whether word is a lowercase UUID.
func isUUID(word string) bool {
	parts := strings.Split(word, "-")
	lengths := []int{8, 4, 4, 4, 12}
	return slices.EqualFunc(parts, lengths, func(part string, n int) bool { return len(part) == n && consistsOf(part, hexDigits) })
}

// isHash reports whether text has the format of Hash.
func isHash(text string) bool {
	sum, found := strings.CutPrefix(text, "sha256:")
	return found && len(sum) == 64 && consistsOf(sum, hexDigits)
}

// These are the parts of a grant, a credential for a service such as a database, that templates can
// use as {{ grant_PROVIDER_PART }}. No part ends in an underscore followed by another part, so a
// variable's name can be split into provider and part in only one way.
var (
	grantParts = []string{
		"user", "password", "host", "port", "database", "hosts", "vhost", "url",
		"access_key", "secret_key", "endpoint", "region", "bucket",
	}
	secretGrantParts = []string{"password", "url", "secret_key"}
)

// splitGrantValue splits grant_PROVIDER_PART. It returns empty strings for other names.
func splitGrantValue(name string) (provider, part string) {
	if rest, found := strings.CutPrefix(name, "grant_"); found {
		for _, part := range grantParts {
			if provider, found := strings.CutSuffix(rest, "_"+part); found && providerName.matches(provider) {
				return provider, part
			}
		}
	}
	return "", ""
}

// isGrantValue reports whether a template variable has the form grant_PROVIDER_PART. It then stands
// for a part of a credential, which the control plane fills in when it delivers the declaration.
func isGrantValue(name string) bool {
	_, part := splitGrantValue(name)
	return part != ""
}
