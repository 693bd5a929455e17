package inventory

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

// MaxWarnings is the most warnings that are kept about bad values in one inventory report.
const MaxWarnings = 16

// maxValueLen is the longest value that is kept from a machine's report, in bytes. A disk's identity
// joins three such values, and must fit in a PostgreSQL index entry of about 2,700 bytes.
const maxValueLen = 512

const (
	notText  = "contains bytes that are not printable text; they were replaced"
	repeated = strictjson.RepeatedMessage + "; the last value is used"
)

// warnings collects the bad values of one report.
type warnings struct {
	list  []api.InventoryWarning
	count int // the number of calls of add, including warnings that were not kept
}

func (w *warnings) add(field, format string, args ...any) {
	w.count++
	if len(w.list) == MaxWarnings {
		return
	}
	message := fmt.Sprintf(format, args...)
	warning := api.InventoryWarning{
		Field:   printable(fmt.Sprintf("%.120s", field)), // the field's name is untrusted too
		Message: printable(fmt.Sprintf("%.200s", message)),
	}
	if !slices.Contains(w.list, warning) {
		w.list = append(w.list, warning)
	}
}

// MergeWarnings joins lists of warnings, which may be untrusted, into at most MaxWarnings
// distinct and printable ones.
func MergeWarnings(lists ...[]api.InventoryWarning) []api.InventoryWarning {
	var w warnings
	for _, x := range slices.Concat(lists...) {
		w.add(x.Field, "%s", x.Message)
	}
	return w.list
}

// cleanText returns s as printable text of at most maxValueLen bytes, and what was wrong
// with it, if anything. U+FFFD counts as wrong, because decoders and agents put it in place
// of invalid bytes.
func cleanText(s string) (clean, problem string) {
	clean = printable(s)
	if clean != s || strings.ContainsRune(s, utf8.RuneError) {
		problem = notText
	}
	if len(clean) > maxValueLen {
		// Append a hash of the whole text, so that two long identifiers with the same beginning still
		// differ after they are shortened.
		sum := sha256.Sum256([]byte(s))
		clean = fmt.Sprintf("%s...%x", strings.ToValidUTF8(clean[:maxValueLen/2], ""), sum[:6])
		problem = fmt.Sprintf("is longer than %d bytes; it was shortened", maxValueLen)
	}
	return clean, problem
}

// printable replaces white space with spaces, and other unprintable characters with U+FFFD.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case unicode.IsPrint(r):
			return r
		case unicode.IsSpace(r):
			return ' '
		}
		return utf8.RuneError
	}, s)
}

// trimPadding trims spaces and U+FFFD, which stands for invalid bytes, from a firmware string.
// Firmware pads strings with NUL or with the 0xff of erased flash, and only some tools remove that.
func trimPadding(s string) string { return strings.Trim(s, " \ufffd") }
