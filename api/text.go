package api

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// IsControlOrFormat tells whether a character does something to the text around it instead of
// being seen: it moves a cursor (Cc of Unicode), turns the direction of writing or
// hides in a word (Cf), or breaks a line (Zl, Zp). A text with it may read
// otherwise than it is.
func IsControlOrFormat(r rune) bool {
	return unicode.In(r, unicode.Cc, unicode.Cf, unicode.Zl, unicode.Zp)
}

// Printable tells whether a text is one line that reads as it is. What a person
// writes is refused when it is not.
func Printable(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return r == utf8.RuneError || IsControlOrFormat(r) })
}

// OneOf refuses a field's word that is none of those it may be, and names them all.
func OneOf[S ~string](field string, s S, of []S) error {
	if slices.Contains(of, s) {
		return nil
	}
	return Invalid(field, "%.40q is none of %s", s, JoinList(of))
}

// JoinList names several words, as a list.
func JoinList[S ~string](of []S) string {
	all := make([]string, len(of))
	for i, w := range of {
		all[i] = string(w)
	}
	return strings.Join(all, ", ")
}

// Count says how many there are of something: "1 node", "2 nodes". What is not made
// many by an s says how it is.
func Count[N ~int | ~int64](n N, one string, many ...string) string {
	switch {
	case n == 1:
		return "1 " + one
	case len(many) > 0:
		return fmt.Sprintf("%d %s", n, many[0])
	}
	return fmt.Sprintf("%d %ss", n, one)
}

// Times says how often: "once", "3 times".
func Times[N ~int | ~int64](n N) string {
	if n == 1 {
		return "once"
	}
	return fmt.Sprintf("%d times", n)
}

// OneLine makes a text printable, with a blank for each character that is not: what
// a machine says is kept all the same.
func OneLine(s string) string {
	return strings.Map(func(r rune) rune {
		if r == utf8.RuneError || IsControlOrFormat(r) {
			return ' '
		}
		return r
	}, s)
}
