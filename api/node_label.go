package api

import (
	"maps"
	"strings"
)

// A LabelChange sets and removes labels. Other labels are left unchanged.
type LabelChange struct {
	Set    map[string]string `json:"set,omitempty"`
	Remove []string          `json:"remove,omitempty"`
	// Confirm names the modules for which the caller accepts the harm that the change would do, such
	// as ending most of their placements. See Impact.
	Confirm []string `json:"confirm,omitempty"`
}

// IsEmpty reports whether c names no label.
func (c LabelChange) IsEmpty() bool { return len(c.Set) == 0 && len(c.Remove) == 0 }

// A BulkLabelChange changes the labels of several disks at once.
type BulkLabelChange struct {
	IDs []string `json:"ids"`
	LabelChange
}

// ByID returns a map from each of c.IDs to c.LabelChange.
func (c BulkLabelChange) ByID() map[string]LabelChange {
	all := make(map[string]LabelChange, len(c.IDs))
	for _, id := range c.IDs {
		all[id] = c.LabelChange
	}
	return all
}

// Limits on labels and notes.
const (
	MaxLabels    = 64
	MaxNoteBytes = 4096
)

const (
	lowercaseLetters = "abcdefghijklmnopqrstuvwxyz"
	allLetters       = lowercaseLetters + "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	digits           = "0123456789"
)

// isLabel reports whether word has 1 to 63 characters, each of which occurs in the argument
// alphanumerics or the argument punctuation. The first and the last must occur in alphanumerics.
func isLabel(word, alphanumerics, punctuation string) bool {
	if word == "" || len(word) > 63 || strings.Trim(word, alphanumerics+punctuation) != "" {
		return false
	}
	first, last := word[:1], word[len(word)-1:]
	return strings.Contains(alphanumerics, first) && strings.Contains(alphanumerics, last)
}

// ValidateLabel returns a CodeInvalid problem if key=value is not a valid label.
func ValidateLabel(key, value string) error {
	if !isLabel(key, lowercaseLetters+digits, "._/-") {
		return Invalid("labels", "invalid label name %.70q: "+
			"use at most 63 lowercase letters, digits and . / - _, starting and ending with a letter or digit", key)
	}
	if !isLabel(value, allLetters+digits, "._:/@+-") {
		return Invalid("labels", "%.70q is not a valid value of label %s: "+
			"use at most 63 letters, digits and . _ : / @ + -, starting and ending with a letter or digit", value, key)
	}
	return nil
}

// Apply returns a copy of labels with c applied, and whether anything changed. It
// returns a CodeInvalid problem for an invalid label or more than MaxLabels.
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
		return nil, false, Invalid("labels", "the change would result in %d labels; the maximum is %d", len(next), MaxLabels)
	}
	return next, !maps.Equal(next, labels), nil
}
