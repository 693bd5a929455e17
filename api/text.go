package api

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// IsControlOrFormat reports whether r is a Unicode control (Cc), format (Cf) or line or
// paragraph separator (Zl, Zp) character. These can move the cursor, reverse the text
// direction or be invisible, and so disguise a string.
func IsControlOrFormat(r rune) bool {
	return unicode.In(r, unicode.Cc, unicode.Cf, unicode.Zl, unicode.Zp)
}

// Printable reports whether s is a single line of valid UTF-8 without control or format
// characters. Operator input must be printable.
func Printable(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return r == utf8.RuneError || IsControlOrFormat(r) })
}

// OneOf returns a CodeInvalid problem for the given field unless s is among the allowed values.
// The problem lists those values.
func OneOf[S ~string](field string, s S, allowed []S) error {
	if slices.Contains(allowed, s) {
		return nil
	}
	return Invalid(field, "%.40q is not one of %s", s, JoinList(allowed))
}

// JoinList joins values with commas.
func JoinList[S ~string](of []S) string {
	return strings.Join(Strings(of), ", ")
}

// Count formats a quantity, as in "1 node" or "2 nodes". singularNoun is the singular noun. The plural
// adds an "s", unless the optional argument many gives an irregular form.
func Count[N ~int | ~int64](n N, singularNoun string, many ...string) string {
	switch {
	case n == 1:
		return "1 " + singularNoun
	case len(many) > 0:
		return fmt.Sprintf("%d %s", n, many[0])
	}
	return fmt.Sprintf("%d %ss", n, singularNoun)
}

// Times formats a frequency, as in "once" or "3 times".
func Times[N ~int | ~int64](n N) string {
	if n == 1 {
		return "once"
	}
	return fmt.Sprintf("%d times", n)
}

// Mask replaces invalid UTF-8 and control or format characters in s with the given mask rune, or removes
// them if that rune is negative. Characters that occur in keptChars are left alone.
func Mask(s string, mask rune, keptChars string) string {
	return strings.Map(func(r rune) rune {
		if r >= ' ' && r <= '~' {
			return r // printable ASCII needs no lookup in the Unicode tables
		}
		isUnprintable := r == utf8.RuneError || IsControlOrFormat(r)
		if isUnprintable && !strings.ContainsRune(keptChars, r) {
			return mask
		}
		return r
	}, s)
}

// OneLine replaces each unprintable character of s with a space. It is for text from
// machines, which is sanitized rather than rejected.
func OneLine(s string) string { return Mask(s, ' ', "") }
