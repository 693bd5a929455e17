package resource

import (
	"cmp"

	"muster.internal/api/strictjson"
)

// This file tells a file with empty contents from one whose contents are not managed.

// HasContent reports whether f declares its contents, which may be empty.
func (f *File) HasContent() bool { return f.Empty || f.hasContentField() }

// hasContentField reports whether one of the fields that give contents is not empty.
func (f *File) hasContentField() bool {
	return cmp.Or(f.Content, f.ContentBase64, f.Template, f.URL, f.Source, f.TemplateSource) != ""
}

// KeepsContent reports whether r is a file that must exist, and whose contents are not managed.
func (r *Resource) KeepsContent() bool {
	return r.File != nil && !r.Absent && !r.File.HasContent()
}

// SetContent replaces the contents of f, however they were given, with text, which may be empty.
func (f *File) SetContent(text string) {
	f.ContentBase64, f.Template, f.URL, f.SHA256, f.Source, f.TemplateSource = "", "", "", "", "", ""
	f.Content, f.Empty = text, text == ""
}

// stateWithoutContent returns the desired state of a file whose contents are not managed. It has only the
// attributes that f names, and the mode of a secret file.
func (f *File) stateWithoutContent() State {
	mode := f.Mode
	if f.Secret {
		mode = cmp.Or(mode, f.DefaultMode())
	}
	s := pathState(KindFile, mode, f.Owner, f.Group, "")
	if f.Owner == "" {
		delete(s, FieldOwner)
	}
	if f.Group == "" {
		delete(s, FieldGroup)
	}
	return s
}

// NoteEmpty implements strictjson.EmptyNoter.
func (f *File) NoteEmpty(field string) {
	switch field {
	case "content", "content_base64", "template":
		f.Empty = !f.hasContentField()
	}
}

// UnmarshalJSON decodes f for encoding/json, which would lose "content": "".
func (f *File) UnmarshalJSON(text []byte) error { return strictjson.UnmarshalKnown(text, f) }

// An emptyFile is the JSON form of a file with empty contents. Its fields hide those of the File.
type emptyFile struct {
	Path    string `json:"path"`
	Content string `json:"content"`
	*File
}
