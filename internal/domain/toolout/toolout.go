// Package toolout finds the cause of a failure in a program's output. The cause is the first error
// in the output, because later errors follow from it, and the last line often only refers to earlier lines.
package toolout

import (
	"regexp"
	"strings"
)

var (
	// errorWords matches a line that reports an error. It does not match a name that merely contains one of
	// the words, such as libgpg-error0 or --max_errors.
	errorWords = regexp.MustCompile(`^E: |\w(Error|Exception): |(?i:(^|[\s\[(:])(error|fatal|panic|emerg|failed|failure|cannot|can't|` +
		`could not|couldn't|unable to|invalid|denied|refused|not found|no such|no space)($|[\s\]):,.!=]))`)
	// remark matches a line that is marked as a warning or a note, and so is not an error whatever it says.
	remark = regexp.MustCompile(`(?i)^(\S+: )?\[?(w|n|warn|warning|note|notice|info|debug)[:\]]`)
)

// maxSearched is how many bytes of output are searched. The output may come from an untrusted machine.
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

// Cause returns the output of a failed program as one line of about limit bytes. If the output is longer,
// Cause keeps its first error and its end. If it finds no error, it keeps the beginning and the end.
func Cause(output string, limit int) string {
	text := oneLine(output)
	if len(text) <= limit {
		return text
	}
	_, offset := FirstError(output)
	text = oneLine(output[offset:])
	if len(text) <= limit { // the first error is near the end, so the end of the output includes it
		return "…" + lastWords(oneLine(output), limit)
	}
	head := limit * 2 / 3
	return firstWords(text, head) + " … " + lastWords(text, limit-head)
}

// firstWords returns at most the first n bytes of text. The text must be longer than n. It avoids cutting a
// word, because the word could be a secret, and the code that masks secrets would not recognize half of one.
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
