package resource

import (
	"slices"
	"strings"
)

// Character sets for names. They replace regular expressions, which cost about 4 ms of
// CPU to compile at each start.
const (
	small   = "abcdefghijklmnopqrstuvwxyz"
	letters = small + "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	digits  = "0123456789"
	hexes   = digits + "abcdef"
)

// A shape describes a valid name: the characters allowed first, those also allowed
// later, and the length limits.
type shape struct {
	first, beside string
	least, most   int
}

var (
	packageName   = shape{letters + digits, "+._@:-", 1, 128}
	versionText   = shape{letters + digits, ".+:~_^-", 1, 128}
	unitName      = shape{letters + digits + `:_.\@-`, "", 1, 255}
	containerName = shape{letters + digits, "_.-", 2, 128} // Docker's own rule
	actionName    = shape{small + digits, "._-", 1, 64}
	accountName   = shape{small + "_", digits + ".-", 1, 32}
	accountNumber = shape{digits, "", 1, 10}
	variableName  = shape{letters + "_", digits, 1, MaxBytes}
	valueName     = shape{small, digits + "_.", 1, 64}
	secretName    = shape{small, digits + "_", 1, 48}
	providerName  = shape{small, digits + "_", 1, MaxBytes}
)

func (s shape) fits(word string) bool {
	return len(word) >= s.least && len(word) <= s.most &&
		strings.Contains(s.first, word[:1]) && only(word, s.first+s.beside)
}

// only reports whether word consists of the given ASCII characters.
func only(word, characters string) bool { return strings.Trim(word, characters) == "" }

// isAccount reports whether word is a user or group name or ID. Machine accounts end in
// "$" (useradd(8)).
func isAccount(word string) bool {
	return accountName.fits(strings.TrimSuffix(word, "$")) || accountNumber.fits(word)
}

// isUUID reports whether word is a lowercase UUID.
func isUUID(word string) bool {
	parts := strings.Split(word, "-")
	lengths := []int{8, 4, 4, 4, 12}
	return slices.EqualFunc(parts, lengths, func(part string, n int) bool { return len(part) == n && only(part, hexes) })
}

// isHash reports whether text has the format of Hash.
func isHash(text string) bool {
	sum, is := strings.CutPrefix(text, "sha256:")
	return is && len(sum) == 64 && only(sum, hexes)
}

// isGrantValue reports whether name refers to a field of a grant, which the control
// plane fills in on delivery.
func isGrantValue(name string) bool {
	rest, is := strings.CutPrefix(name, "grant_")
	at := strings.LastIndexByte(rest, '_')
	return is && at >= 0 && providerName.fits(rest[:at]) &&
		slices.Contains([]string{"user", "password", "host", "port", "database"}, rest[at+1:])
}
