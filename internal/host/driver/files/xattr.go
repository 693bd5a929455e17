package files

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/safepath"
)

const aclAttribute = "system.posix_acl_access"

// contentAttributes lists the extended attributes that describe a file's content and so
// must not carry over to new content.
var contentAttributes = []string{"security.capability", "security.ima", "security.evm"}

// inheritAttributes copies extended attributes, such as the SELinux label and ACL, from
// a file to its replacement. It does nothing if name is missing or not a regular file.
func inheritAttributes(dir int, name string, to int) error {
	from, _, err := openRegular(dir, name)
	if safepath.IsNotExist(err) || errors.Is(err, unix.ELOOP) || errors.Is(err, fs.ErrInvalid) {
		return nil
	}
	if err != nil {
		return err
	}
	defer unix.Close(from)
	return copyAttributes(from, to, contentAttributes)
}

// copyAttributes copies extended attributes between two open files, except those listed in except.
// A copied ACL grants nothing until the next chmod.
func copyAttributes(from, to int, except []string) error {
	// A new file may have inherited an ACL from its directory.
	_ = unix.Fremovexattr(to, aclAttribute)
	list := make([]byte, 64<<10)
	n, err := unix.Flistxattr(from, list)
	if errors.Is(err, unix.ENOTSUP) {
		return nil
	}
	if err != nil {
		return err
	}
	value := make([]byte, 64<<10)
	for attr := range strings.SplitSeq(strings.TrimSuffix(string(list[:n]), "\x00"), "\x00") {
		if attr == "" || slices.Contains(except, attr) {
			continue
		}
		n, err := unix.Fgetxattr(from, attr, value)
		if err == nil {
			if attr == aclAttribute {
				disableACL(value[:n])
			}
			err = unix.Fsetxattr(to, attr, value[:n], 0)
		}
		if err != nil && !errors.Is(err, unix.ENOTSUP) && !errors.Is(err, unix.ENODATA) {
			return fmt.Errorf("copying attribute %s: %w", attr, err)
		}
	}
	return nil
}

// disableACL clears the entries of an ACL that mirror the group and other bits of the
// mode. Setting an ACL sets those bits, which would briefly expose a secret that replaces
// a public file. The format is in linux/posix_acl_xattr.h.
func disableACL(acl []byte) {
	const headerBytes, entryBytes, tagMask, tagOther = 4, 8, 0x10, 0x20
	for i := headerBytes; i+entryBytes <= len(acl); i += entryBytes {
		if tag := binary.LittleEndian.Uint16(acl[i:]); tag == tagMask || tag == tagOther {
			clear(acl[i+2 : i+4]) // the permission bits follow the tag
		}
	}
}
