package resource

import (
	"fmt"
	"path"
	"strconv"
	"strings"
)

// A File is a regular file.
type File struct {
	Path string `json:"path"`
	// Content is written verbatim. Template is written with each {{ name }} replaced by
	// a fact or value.
	Content  string `json:"content,omitempty"`
	Template string `json:"template,omitempty"`
	// Source is a file to copy, relative to the declaration. Only local declarations
	// and bundles can use it.
	Source string `json:"source,omitempty"`
	Mode   string `json:"mode,omitempty"`  // octal; see DefaultMode
	Owner  string `json:"owner,omitempty"` // name or numeric ID; default "root"
	Group  string `json:"group,omitempty"`
	// Secret makes output and reports show only a hash of the content.
	Secret bool `json:"secret,omitempty"`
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
	if f.Content != "" && f.Template != "" {
		report("template", "content and template are mutually exclusive")
	}
	switch {
	case f.Source == "":
	case f.Content != "" || f.Template != "":
		report("source", "source, content and template are mutually exclusive")
	case path.IsAbs(f.Source) || path.Clean(f.Source) != f.Source || f.Source == "." || strings.HasPrefix(f.Source, ".."):
		report("source", "%q must be a clean relative path below the declaration's directory", f.Source)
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
	case strings.ContainsFunc(p, func(r rune) bool { return r < ' ' || r == 0x7f }):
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

func pathState(kind, mode, usual, owner, group, content string) State {
	if mode == "" {
		mode = usual
	}
	perm, _ := ParseMode(mode) // validated when parsed
	s := State{FieldType: kind, FieldMode: FormatMode(perm)}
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
	if name != "" && name[0] >= '0' && name[0] <= '9' {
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
