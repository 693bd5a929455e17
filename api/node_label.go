package api

import (
	"maps"
	"strings"
)

// A LabelChange sets and removes labels; those that it does not name stay.
type LabelChange struct {
	Set    map[string]string `json:"set,omitempty"`
	Remove []string          `json:"remove,omitempty"`
}

// A Note is a text for people, which nothing goes by.
type Note struct {
	Note string `json:"note"`
}

// Limits of what people say of hardware.
const (
	MaxLabels    = 64
	MaxNoteBytes = 4096
)

const (
	lowercaseLetters = "abcdefghijklmnopqrstuvwxyz"
	allLetters       = lowercaseLetters + "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	digits           = "0123456789"
)

// isLabel tells whether a word can be a part of a label: 63 characters at most,
// which ends are made of and, but at either end, the others, too.
func isLabel(word, ends, others string) bool {
	return word != "" && len(word) <= 63 && strings.Trim(word, ends+others) == "" &&
		strings.Contains(ends, word[:1]) && strings.Contains(ends, word[len(word)-1:])
}

// ValidateLabel tells whether key=value can be a label.
func ValidateLabel(key, value string) error {
	if !isLabel(key, lowercaseLetters+digits, "._/-") {
		return Invalid("labels", "%.70q cannot be a label's name: at most 63 small letters, digits, dots, slashes, dashes and underlines, a letter or digit at either end", key)
	}
	if !isLabel(value, allLetters+digits, "._:/@+-") {
		return Invalid("labels", "%.70q cannot be the value of label %s: at most 63 letters, digits and . _ : / @ + -, a letter or digit at either end", value, key)
	}
	return nil
}

// Apply returns the labels as they become, and whether any is otherwise.
func (c LabelChange) Apply(labels map[string]string) (next map[string]string, changed bool, err error) {
	next = maps.Clone(labels)
	if next == nil {
		next = map[string]string{}
	}
	for _, key := range c.Remove {
		if _, both := c.Set[key]; both {
			return nil, false, Invalid("labels", "label %.70q is both set and removed", key)
		}
		delete(next, key)
	}
	for key, value := range c.Set {
		if err := ValidateLabel(key, value); err != nil {
			return nil, false, err
		}
		next[key] = value
	}
	if len(next) > MaxLabels {
		return nil, false, Invalid("labels", "it would have %d labels, %d are the most", len(next), MaxLabels)
	}
	return next, !maps.Equal(next, labels), nil
}
