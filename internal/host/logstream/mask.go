package logstream

import (
	"encoding/json"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// minMaskedLength is the length of the shortest secret text that is masked. A shorter one, such as a
	// port number, would match in many unrelated places.
	minMaskedLength = 6
	// maxFormerMasks limits how many lines of the secrets in earlier declarations are still masked.
	maxFormerMasks = 256
	maskText       = "[secret]"
	ellipsis       = "…"
)

// A Masker hides secrets in log lines and error messages. It matches each line of a secret by itself, because
// the journal splits a program's output at newlines. The zero value masks nothing. It is safe for concurrent use.
type Masker struct {
	mu    sync.Mutex
	texts []string // the lines of the secrets to hide, those of the newest declaration first
}

// Add masks the secrets of a new declaration, in addition to those of recent ones.
func (m *Masker) Add(d *resource.Declaration) {
	var texts []string
	seen := map[string]bool{}
	include := func(text string) {
		if len(text) >= minMaskedLength && !seen[text] {
			seen[text] = true
			texts = append(texts, text)
		}
	}
	for _, secret := range d.SecretTexts() {
		for line := range strings.Lines(api.CleanLogText(secret)) {
			for _, text := range spellings(strings.TrimSpace(line)) {
				include(text)
			}
		}
	}
	current := len(texts)
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, text := range m.texts {
		include(text)
	}
	m.texts = slices.Clip(texts[:min(len(texts), current+maxFormerMasks)])
}

// spellings returns the forms in which a line of a secret may appear: as it is, with its white space
// collapsed, as in a message of one line, and escaped, as between the quotes of Go or JSON.
func spellings(line string) []string {
	inGo := strconv.Quote(line)
	inJSON, _ := json.Marshal(line) // a string always marshals
	return []string{line, strings.Join(strings.Fields(line), " "), inGo[1 : len(inGo)-1], string(inJSON[1 : len(inJSON)-1])}
}

// sanitize returns l without secrets and terminal escapes, and within the size limits.
func (m *Masker) sanitize(l api.LogLine) api.LogLine {
	texts := m.current()
	l.Source, l.Message = mask(api.CleanLogText(l.Source), texts), mask(api.CleanLogText(l.Message), texts)
	return l.Sanitized()
}

// Text returns a message without secrets. A message that has none is returned as it is. Code that shortens a
// program's output before it is masked must mark each cut with an ellipsis, so that what is left of a
// secret there is masked too.
func (m *Masker) Text(message string) string {
	clean := api.CleanLogText(message) // a terminal escape may be inside a secret
	if masked := mask(clean, m.current()); masked != clean {
		return masked
	}
	return message
}

func (m *Masker) current() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.texts
}

// A span is the part of a string from start up to end.
type span struct{ start, end int }

// findRemnants returns the parts of s that are beside an ellipsis, and that are also a part of one of the texts.
func findRemnants(s string, texts []string) (all []span) {
	isSecret := func(part string) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(text, part) })
	}
	for from := 0; ; {
		i := strings.Index(s[from:], ellipsis)
		if i < 0 {
			return all
		}
		before := strings.TrimSuffix(s[:from+i], " ")
		from += i + len(ellipsis)
		after := strings.TrimPrefix(s[from:], " ")
		// Each search finds the length of the longest secret part.
		if n := sort.Search(len(before), func(n int) bool { return !isSecret(before[len(before)-n-1:]) }); n >= minMaskedLength {
			all = append(all, span{len(before) - n, len(before)})
		}
		if n := sort.Search(len(after), func(n int) bool { return !isSecret(after[:n+1]) }); n >= minMaskedLength {
			start := len(s) - len(after)
			all = append(all, span{start, start + n})
		}
	}
}

// mask replaces every part of s that belongs to an occurrence of one of the texts.
// Occurrences may overlap, or be cut off at an ellipsis.
func mask(s string, texts []string) string {
	// First mark the bytes to hide. The variable marked is the end of the last occurrence. Resuming
	// there keeps overlapping occurrences from marking the same bytes again, which would take quadratic time.
	var hidden []bool
	for _, text := range texts {
		for from, marked := 0, 0; ; from++ {
			i := strings.Index(s[from:], text)
			if i < 0 {
				break
			}
			if hidden == nil {
				hidden = make([]bool, len(s))
			}
			from += i
			for marked = max(marked, from); marked < from+len(text); marked++ {
				hidden[marked] = true
			}
		}
	}
	for _, remnant := range findRemnants(s, texts) {
		if hidden == nil {
			hidden = make([]bool, len(s))
		}
		for i := remnant.start; i < remnant.end; i++ {
			hidden[i] = true
		}
	}
	if hidden == nil {
		return s
	}

	// Replace each run of marked bytes with a single maskText.
	var out strings.Builder
	for i := range len(s) {
		if !hidden[i] {
			out.WriteByte(s[i])
		} else if i == 0 || !hidden[i-1] {
			out.WriteString(maskText)
		}
	}
	return out.String()
}
