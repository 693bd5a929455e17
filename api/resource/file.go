package resource

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// A File is a regular file.
type File struct {
	Path string `json:"path"`
	// Content is written verbatim. Template is written with each {{ name }} replaced by
	// a fact or value.
	Content  string `json:"content,omitempty"`
	Template string `json:"template,omitempty"`
	// ContentBase64 is binary content, in standard base64.
	ContentBase64 string `json:"content_base64,omitempty"`
	// URL is where to download the content, which must have the checksum SHA256.
	URL    string `json:"url,omitempty"`
	SHA256 string `json:"sha256,omitempty"`
	// Source is a file to copy, relative to the declaration. Only local declarations,
	// bundles and module directories can use it.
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

// DefaultMode returns the mode used if Mode is empty: "0600" for a secret file,
// otherwise "0644".
func (f *File) DefaultMode() string {
	if f.Secret {
		return "0600"
	}
	return "0644"
}

func (f *File) validateFields(values map[string]string, report reportFunc) {
	checkPath(f.Path, report)
	checkAccess(f.Mode, f.Owner, f.Group, report)
	f.checkContent(report)
	if len(f.Validate) > 0 && (f.Validate[0] == "" || !slices.ContainsFunc(f.Validate[1:], func(arg string) bool { return strings.Contains(arg, "%s") })) {
		report("validate", "%s", `must be a program and its arguments, as a list, with "%s" for the file to check`)
	}
	if err := checkTemplate(f.Template, values); err != nil {
		report("template", "%v", err)
	}
	if !f.Secret && len(secretsIn(f.Template, values)) > 0 {
		report("secret", "the template uses a secret; set \"secret\": true")
	}
	if !f.Secret && usesGrant(f.Template) {
		report("secret", "the template uses a database credential (grant); set \"secret\": true")
	}
}

func (f *File) checkContent(report reportFunc) {
	first := ""
	for _, source := range [][2]string{{"content", f.Content}, {"content_base64", f.ContentBase64}, {"template", f.Template}, {"source", f.Source}, {"url", f.URL}} {
		switch field := source[0]; {
		case source[1] == "":
		case first == "":
			first = field
		default:
			report(field, "%s and %s are mutually exclusive", first, field)
		}
	}
	if f.Source != "" && (path.IsAbs(f.Source) || path.Clean(f.Source) != f.Source || f.Source == "." || strings.HasPrefix(f.Source, "..")) {
		report("source", "%q must be a clean relative path below the declaration's directory", f.Source)
	}
	if f.TemplateSource != "" {
		report("template_source", "works only in a module's directory; use template")
	}
	if f.URL != "" || f.SHA256 != "" {
		checkDownload(f.URL, f.SHA256, report)
	}
	// A redacted declaration has a hash here, which CheckNotRedacted explains.
	if _, err := decodeBase64(f.ContentBase64); err != nil && !(f.Secret && isHash(f.ContentBase64)) {
		report("content_base64", "%v", err)
	}
}

func (f *File) state(names map[string]string) (State, error) {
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

// A Symlink is a symbolic link. Its target need not exist.
type Symlink struct {
	Path   string `json:"path"`
	Target string `json:"target,omitempty"` // required unless the link is absent
}

func (l *Symlink) validateFields(absent bool, report reportFunc) {
	checkPath(l.Path, report)
	switch {
	case l.Target == "" && !absent:
		report("target", "is required")
	case strings.ContainsFunc(l.Target, isControl):
		report("target", "%q contains control characters", l.Target)
	case len(l.Target) > 4095:
		report("target", "is longer than 4095 bytes")
	}
}

func isControl(r rune) bool { return r < ' ' || r == 0x7f }

// IsPath reports whether k is a file, directory, symbolic link or archive.
func (k Kind) IsPath() bool { return k.IsLeaf() || k == KindDirectory || k == KindArchive }

// IsLeaf reports whether k is a file or a symbolic link. No path can be declared below one.
func (k Kind) IsLeaf() bool { return k == KindFile || k == KindSymlink }

// HoldsPaths reports whether other paths can be declared inside a resource of kind k.
func (k Kind) HoldsPaths() bool { return k == KindDirectory || k == KindArchive || k == KindDisk }

// CanAdopt reports whether a path of kind k can adopt one whose FieldType is found.
func (k Kind) CanAdopt(found string) bool {
	return Kind(found) == k || k.IsLeaf() && Kind(found).IsLeaf() || k == KindArchive && Kind(found) == KindDirectory
}

// A Directory is a directory. Its contents are not managed.
type Directory struct {
	Path  string `json:"path"`
	Mode  string `json:"mode,omitempty"` // octal; default "0755"
	Owner string `json:"owner,omitempty"`
	Group string `json:"group,omitempty"`
}

func checkPath(p string, report reportFunc) {
	switch {
	case p == "":
		report("path", "is required")
	case !path.IsAbs(p):
		report("path", "%q must begin with /", p)
	case p == "/" || path.Clean(p) != p:
		report("path", "%q must be a clean path, without ., .. or a trailing slash", p)
	case strings.ContainsFunc(p, isControl):
		report("path", "%q contains control characters", p)
	case len(p) > 4095:
		report("path", "is longer than 4095 bytes")
	default:
		for _, f := range forbiddenPaths {
			if p == f || strings.HasPrefix(p, f+"/") {
				report("path", "paths in %s cannot be declared", f)
			}
		}
	}
}

func checkAccess(mode, owner, group string, report reportFunc) {
	if mode != "" {
		if _, err := ParseMode(mode); err != nil {
			report("mode", "%v", err)
		}
	}
	for _, a := range []struct{ field, name string }{{"owner", owner}, {"group", group}} {
		if a.name != "" && !isAccount(a.name) {
			report(a.field, "%q is not a valid user or group name or ID", a.name)
		}
	}
}

func pathState(kind Kind, mode, owner, group, content string) State {
	s := State{FieldType: string(kind)}
	if mode != "" {
		perm, _ := ParseMode(mode) // validated when parsed
		s[FieldMode] = FormatMode(perm)
	}
	s[accountField(owner, FieldOwner, FieldOwnerID)] = orRoot(owner)
	s[accountField(group, FieldGroup, FieldGroupID)] = orRoot(group)
	if content != "" {
		s[FieldContent] = content
	}
	return s
}

// accountField returns the field to compare an account by: byNumber if it was declared as an
// ID, otherwise byName.
func accountField(name, byName, byNumber string) string {
	if name != "" && consistsOf(name, digits) {
		return byNumber
	}
	return byName
}

func orRoot(name string) string {
	if name == "" {
		return "root"
	}
	return name
}

// ParseMode parses permission bits in octal, such as "0644".
func ParseMode(s string) (uint32, error) {
	n, err := strconv.ParseUint(s, 8, 32)
	if err != nil || n > 0o7777 || len(s) < 3 {
		return 0, fmt.Errorf("invalid mode %q; use octal, such as \"0644\"", s)
	}
	return uint32(n), nil
}

// FormatMode formats permission bits as four octal digits.
func FormatMode(m uint32) string {
	digit := func(n uint32) byte { return byte('0' + n&7) }
	return string([]byte{digit(m >> 9), digit(m >> 6), digit(m >> 3), digit(m)})
}

// IsText reports whether content is UTF-8 without NUL bytes.
func IsText(content string) bool {
	return utf8.ValidString(content) && !strings.Contains(content, "\x00")
}

// decodeBase64 ignores white space, so that long values can be wrapped.
func decodeBase64(text string) (string, error) {
	content, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
	return string(content), err
}
