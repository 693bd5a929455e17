// Package toolout finds the cause of a failure in a program's output. That is its first error: later
// ones follow from it, and the last line often only refers to the lines above.
package toolout

import (
	"regexp"
	"strings"
)

var (
	// errorWords leaves out names that contain such a word, as in libgpg-error0 and --max_errors.
	errorWords = regexp.MustCompile(`^E: |\w(Error|Exception): |(?i:(^|[\s\[(:])(error|fatal|panic|emerg|failed|failure|cannot|can't|` +
		`could not|couldn't|unable to|invalid|denied|refused|not found|no such|no space)($|[\s\]):,.!=]))`)
	remark = regexp.MustCompile(`(?i)^(\S+: )?\[?(w|n|warn|warning|note|notice|info|debug)[:\]]`)
)

// maxSearched bounds the work for the output of an untrusted machine, in bytes.
const maxSearched = 128 << 10

// FirstError returns the first line that reports an error and its offset in output, or "" and 0.
func FirstError(output string) (line string, offset int) {
	for raw := range strings.Lines(output[:min(len(output), maxSearched)]) {
		line = strings.TrimSpace(raw)
		if errorWords.MatchString(line) && !remark.MatchString(line) {
			return line, offset
		}
		offset += len(raw)
	}
	return "", 0
}

// Cause returns the output of a failed program as one line of about limit bytes. Of a longer one it
// keeps the first error, or else the beginning, and the end.
func Cause(output string, limit int) string {
	text := oneLine(output)
	if len(text) <= limit {
		return text
	}
	_, offset := FirstError(output)
	text = oneLine(output[offset:])
	if len(text) <= limit {
		return "…" + lastWords(oneLine(output), limit)
	}
	head := limit * 2 / 3
	return firstWords(text, head) + " … " + lastWords(text, limit-head)
}

// firstWords returns at most n bytes of a longer text. It avoids cutting a word, because a part of a secret cannot be masked.
func firstWords(text string, n int) string {
	if space := strings.LastIndexByte(text[:n+1], ' '); space > 0 {
		return text[:space]
	}
	return strings.ToValidUTF8(text[:n], "")
}

// lastWords is like firstWords for the end of the text.
func lastWords(text string, n int) string {
	if _, words, found := strings.Cut(text[len(text)-n-1:], " "); found {
		return words
	}
	return strings.ToValidUTF8(text[len(text)-n:], "")
}

func oneLine(s string) string { return strings.Join(strings.Fields(strings.ToValidUTF8(s, "")), " ") }
