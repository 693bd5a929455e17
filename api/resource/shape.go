package resource

import (
	"slices"
	"strings"
)

// What words are made of. They are no regular expressions, which each process
// would compile anew: all of them took some 4 ms of its CPU.
const (
	small   = "abcdefghijklmnopqrstuvwxyz"
	letters = small + "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	digits  = "0123456789"
	hexes   = digits + "abcdef"
)

// A shape is which characters a word begins with, which may follow beside those,
// and how long it is.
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

// only tells whether a word is made of these characters alone, which are ASCII.
func only(word, characters string) bool { return strings.Trim(word, characters) == "" }

// isAccount: accounts of machines end in a dollar sign (useradd(8)).
func isAccount(word string) bool {
	return accountName.fits(strings.TrimSuffix(word, "$")) || accountNumber.fits(word)
}

// isUUID tells whether it is one, in small letters.
func isUUID(word string) bool {
	parts := strings.Split(word, "-")
	lengths := []int{8, 4, 4, 4, 12}
	return slices.EqualFunc(parts, lengths, func(part string, n int) bool { return len(part) == n && only(part, hexes) })
}

// isHash tells whether it is one as Hash spells them.
func isHash(text string) bool {
	sum, is := strings.CutPrefix(text, "sha256:")
	return is && len(sum) == 64 && only(sum, hexes)
}

// isGrantValue tells whether a name is one that the control plane gives a value
// when it delivers the declaration: a part of what the node was granted at a
// provider.
func isGrantValue(name string) bool {
	rest, is := strings.CutPrefix(name, "grant_")
	at := strings.LastIndexByte(rest, '_')
	return is && at >= 0 && providerName.fits(rest[:at]) &&
		slices.Contains([]string{"user", "password", "host", "port", "database"}, rest[at+1:])
}
