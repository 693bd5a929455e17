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
// the named file in the open directory dir to its replacement, whose descriptor is the last argument.
// It does nothing if the named file is missing or not a regular file.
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

// copyAttributes copies extended attributes between two open files, leaving out those in the last
// argument. A copied ACL grants only the owner access until the next chmod; see disableACL.
func copyAttributes(from, to int, except []string) error {
	// Remove any ACL that the new file has inherited from its directory. It is no error if there is none.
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

// disableACL edits an encoded POSIX ACL so that it grants access only to the file's owner, by clearing
// the permissions in its "mask" and "other" entries. The encoding is defined in linux/posix_acl_xattr.h.
//
// When the agent replaces a file, it copies the old file's ACL to the new file. Setting an ACL also
// overwrites the group and other bits of the file's mode with those two entries. If the old file was public
// and the new one is secret, an unedited ACL would expose the secret until the agent sets the final mode.
func disableACL(acl []byte) {
	const headerBytes, entryBytes, tagMask, tagOther = 4, 8, 0x10, 0x20
	for i := headerBytes; i+entryBytes <= len(acl); i += entryBytes {
		if tag := binary.LittleEndian.Uint16(acl[i:]); tag == tagMask || tag == tagOther {
			clear(acl[i+2 : i+4]) // the permission bits follow the tag
		}
	}
}
