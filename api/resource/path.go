package resource

import (
	"cmp"
	"fmt"
	"path"
	"strconv"
	"strings"
)

// This file has the code that files, directories, symbolic links and archives share.

// forbiddenPaths lists the paths that declarations cannot manage: the kernel's file systems
// and the agent's own state.
var forbiddenPaths = []string{"/proc", "/sys", "/dev", "/var/lib/muster-host"}

func isControl(r rune) bool { return r < ' ' || r == 0x7f }

// CanAdopt reports whether a resource of kind k can take over what already exists at its path. foundType
// is the type of what exists there, as in FieldType. Besides its own kind, a file can take over a link,
// a link can take over a file, and an archive can take over a directory.
func (k Kind) CanAdopt(foundType string) bool {
	existing := Kind(foundType)
	areLeaves := k.IsLeaf() && existing.IsLeaf()
	isArchiveOverDirectory := k == KindArchive && existing == KindDirectory
	return existing == k || areLeaves || isArchiveOverDirectory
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

// checkAccess validates the permission bits, owner and group of a path. Each may be empty.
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

// pathState returns the desired state of a path. An empty mode or content hash is left out, and so
// not compared. An empty owner or group means root.
func pathState(kind Kind, mode, owner, group, content string) State {
	s := State{FieldType: string(kind)}
	if mode != "" {
		perm, _ := ParseMode(mode) // validated when parsed
		s[FieldMode] = FormatMode(perm)
	}
	s[accountField(owner, FieldOwner, FieldOwnerID)] = cmp.Or(owner, "root")
	s[accountField(group, FieldGroup, FieldGroupID)] = cmp.Or(group, "root")
	if content != "" {
		s[FieldContent] = content
	}
	return s
}

// accountField chooses the State field by which a declared user or group is compared. It returns the
// argument byNumber if the given name is a numeric ID, and otherwise the argument byName.
func accountField(name, byName, byNumber string) string {
	if name != "" && consistsOf(name, digits) {
		return byNumber
	}
	return byName
}

// ParseMode parses permission bits in octal, such as "0644". It returns an error for fewer than
// three digits, and for a value above 07777.
func ParseMode(s string) (uint32, error) {
	const modeBits = 12
	if n, err := strconv.ParseUint(s, 8, modeBits); err == nil && len(s) >= 3 {
		return uint32(n), nil
	}
	return 0, fmt.Errorf("invalid mode %q; use octal, such as \"0644\"", s)
}

// FormatMode formats permission bits as four octal digits.
func FormatMode(m uint32) string {
	digit := func(n uint32) byte { return byte('0' + n&7) }
	return string([]byte{digit(m >> 9), digit(m >> 6), digit(m >> 3), digit(m)})
}
