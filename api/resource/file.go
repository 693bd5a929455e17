package resource

import (
	"cmp"
	"encoding/base64"
	"path"
	"slices"
	"strings"
	"unicode/utf8"
)

// KindFile is the kind of a File.
const KindFile Kind = "file"

// A File is a regular file. If none of its fields gives contents, the agent manages only the mode, owner
// and group that it names, and creates an empty file if there is none.
type File struct {
	Path string `json:"path"`
	// Content is written verbatim. Template is written with each {{ name }} replaced by
	// a fact about the machine, or by one of the declaration's values.
	Content  string `json:"content,omitempty"`
	Template string `json:"template,omitempty"`
	// Empty declares that the contents are empty, as opposed to not managed. In JSON it is "content": "".
	// It has no effect if another field gives contents.
	Empty bool `json:"-"`
	// ContentBase64 is binary content, in standard base64.
	ContentBase64 string `json:"content_base64,omitempty"`
	// URL is where to download the content, which must have the checksum SHA256.
	URL    string `json:"url,omitempty"`
	SHA256 string `json:"sha256,omitempty"`
	// Source is the path of a file to copy, relative to the declaration's file. Only declarations
	// stored on the machine itself, setup bundles and module directories can use it.
	Source string `json:"source,omitempty"`
	// TemplateSource is a file that holds the template. Only module directories can use it.
	TemplateSource string `json:"template_source,omitempty"`

	Mode  string `json:"mode,omitempty"`  // octal; see DefaultMode
	Owner string `json:"owner,omitempty"` // name or numeric ID; default "root"
	Group string `json:"group,omitempty"`
	// Secret makes output and reports show only a hash of the content.
	Secret bool `json:"secret,omitempty"`
	// Validate is a command that must accept the new content before it is put in place.
	// "%s" in an argument stands for the path of a temporary copy.
	Validate []string `json:"validate,omitempty"`
}

func (*File) traits() traits {
	return traits{
		kind: KindFile, class: classLeaf, keyField: "path", canBeAbsent: true,
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (f *File) key() string   { return f.Path }
func (*File) stores() []Store { return nil }

func (f *File) cloneInto(r *Resource) {
	r.File = new(*f)
	r.File.Validate = slices.Clone(f.Validate)
}

func (f *File) eachText(visit visitFunc) {
	visit("path", &f.Path)
	visit("template", &f.Template)
	visit("url", &f.URL)
	visit("sha256", &f.SHA256)
	visit("mode", &f.Mode)
	visit("owner", &f.Owner)
	visit("group", &f.Group)
	visitEach(visit, "validate", f.Validate)
}

func (f *File) eachSecret(visit visitFunc) {
	if f.Secret {
		visit("file.content", &f.Content)
		visit("file.template", &f.Template)
		visit("file.content_base64", &f.ContentBase64)
		visit(checksumField, &f.SHA256)
	}
	visitSecretURL(visit, &f.URL)
}

// DefaultMode returns the mode used if Mode is empty: "0600" for a secret file,
// otherwise "0644".
func (f *File) DefaultMode() string {
	if f.Secret {
		return "0600"
	}
	return "0644"
}

func (f *File) validate(in scope, report reportFunc) {
	checkPath(f.Path, report)
	checkAccess(f.Mode, f.Owner, f.Group, report)
	f.checkContent(report)
	if len(f.Validate) > 0 {
		program, args := f.Validate[0], f.Validate[1:]
		namesFile := slices.ContainsFunc(args, func(arg string) bool { return strings.Contains(arg, "%s") })
		if program == "" || !namesFile {
			report("validate", "%s", `must be a program and its arguments, as a list, with "%s" for the file to check`)
		}
	}
	if err := checkTemplate(f.Template, in.values); err != nil {
		report("template", "%v", err)
	}
	if !f.Secret && len(secretsIn(f.Template, in.values)) > 0 {
		report("secret", "the template uses a secret; set \"secret\": true")
	}
	if !f.Secret && f.UsesGrant("") {
		report("secret", "the template uses a database credential (grant); set \"secret\": true")
	}
}

// checkContent verifies that f gets its content from at most one field, and validates that field.
func (f *File) checkContent(report reportFunc) {
	firstSet := ""
	for _, source := range []struct{ field, text string }{
		{"content", f.Content},
		{"content_base64", f.ContentBase64},
		{"template", f.Template},
		{"source", f.Source},
		{"url", f.URL},
	} {
		switch {
		case source.text == "":
		case firstSet == "":
			firstSet = source.field
		default:
			report(source.field, "%s and %s are mutually exclusive", firstSet, source.field)
		}
	}
	if f.Source != "" {
		isCleanRelative := !path.IsAbs(f.Source) && path.Clean(f.Source) == f.Source
		if !isCleanRelative || f.Source == "." || strings.HasPrefix(f.Source, "..") {
			report("source", "%q must be a clean relative path below the declaration's directory", f.Source)
		}
	}
	if f.TemplateSource != "" {
		report("template_source", "works only in a module's directory; use template")
	}
	if f.URL != "" || f.SHA256 != "" {
		checkDownload(f.URL, f.SHA256, report)
	}
	// Redaction replaces secret content with a hash, which is not valid base64. That case is not
	// reported here, because CheckNotRedacted explains it better.
	isRedacted := f.Secret && isHash(f.ContentBase64)
	if _, err := decodeBase64(f.ContentBase64); err != nil && !isRedacted {
		report("content_base64", "%v", err)
	}
}

func (f *File) desiredState(names map[string]string) (State, error) {
	if !f.HasContent() {
		return f.stateWithoutContent(), nil
	}
	content := ChecksumHash(f.SHA256)
	if f.URL == "" {
		text, err := f.Text(names)
		if err != nil {
			return nil, err
		}
		content = Hash(text)
	}
	return pathState(KindFile, cmp.Or(f.Mode, f.DefaultMode()), f.Owner, f.Group, content), nil
}

// IsText reports whether content is UTF-8 without NUL bytes.
func IsText(content string) bool {
	return utf8.ValidString(content) && !strings.Contains(content, "\x00")
}

// decodeBase64 decodes standard base64. It ignores white space, so that long values can be wrapped.
func decodeBase64(text string) (string, error) {
	content, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
	return string(content), err
}
