package passwd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"muster.internal/internal/sys/atomicfile"
)

// FirstSystemID and lastSystemID bound the IDs of system accounts. Debian gives each such account the
// next free ID, so the same account can have different IDs in a node's old and new root file system.
// Both use the same data, such as /var/lib. Changing the owners of that data would be wrong, because
// it includes container volumes, whose IDs do not mean the host's accounts. So the accounts of the new
// root file system are renumbered to match the data instead.
const FirstSystemID, lastSystemID = 100, 999

// Columns of passwd(5) and group(5).
const (
	NameColumn    = 0
	IDColumn      = 2
	GIDColumn     = 3 // passwd
	MembersColumn = 3 // group and gshadow
)

// A Table holds the rows of passwd, group, shadow or gshadow.
type Table [][]string

// ReadTable reads the named file in /etc of the given root file system. A missing file has no rows.
func ReadTable(root, name string) (t Table, err error) {
	text, err := os.ReadFile(filepath.Join(root, "etc", name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for line := range strings.Lines(string(text)) {
		t = append(t, strings.Split(strings.TrimSuffix(line, "\n"), ":"))
	}
	return t, err
}

func (t Table) write(root, name string) error {
	var text strings.Builder
	for _, row := range t {
		text.WriteString(strings.Join(row, ":") + "\n")
	}
	file := filepath.Join(root, "etc", name)
	if old, _ := os.ReadFile(file); string(old) == text.String() {
		return nil
	}
	if strings.HasSuffix(name, "shadow") {
		return replaceKeepingAccess(file, []byte(text.String()), 0o600)
	}
	return atomicfile.Ensure(file, text.String(), 0o644)
}

// Find returns the first row with this value in a column, or nil.
func (t Table) Find(column int, value string) []string {
	for _, row := range t {
		if column < len(row) && row[column] == value {
			return row
		}
	}
	return nil
}

func isSystemAccount(row []string) bool {
	if len(row) <= GIDColumn {
		return false
	}
	id, err := strconv.Atoi(row[IDColumn])
	return err == nil && FirstSystemID <= id && id <= lastSystemID
}

// renumber gives t's system accounts the IDs that they have in the previous table. An account that the
// previous table lacks keeps its ID, unless that table uses the ID for another account; it then gets a
// free ID. The result maps each ID that changed to the new ID.
func (t Table) renumber(previous Table) (map[string]string, error) {
	changed, next := map[string]string{}, FirstSystemID
	for _, row := range t {
		if !isSystemAccount(row) {
			continue
		}
		id := row[IDColumn]
		if same := previous.Find(NameColumn, row[NameColumn]); isSystemAccount(same) {
			id = same[IDColumn]
		} else if previous.Find(IDColumn, id) != nil {
			for previous.Find(IDColumn, id) != nil || t.Find(IDColumn, id) != nil {
				if next > lastSystemID {
					return nil, fmt.Errorf("no system ID is free for %s", row[NameColumn])
				}
				id = strconv.Itoa(next)
				next++
			}
		}
		if id != row[IDColumn] {
			changed[row[IDColumn]] = id
		}
	}
	t.replace(IDColumn, changed)
	return changed, nil
}

// replace rewrites the values in a column according to the given map from old to new values.
func (t Table) replace(column int, changed map[string]string) {
	for _, row := range t {
		if column < len(row) && changed[row[column]] != "" {
			row[column] = changed[row[column]]
		}
	}
}

// Renumber changes the IDs of a freshly unpacked root's system accounts, and the
// owners of its files, to agree with the previous root. It cannot be repeated after an
// interruption, so it must finish before the root is marked complete.
func Renumber(root, previous string) error {
	users, err1 := ReadTable(root, "passwd")
	groups, err2 := ReadTable(root, "group")
	oldUsers, err3 := ReadTable(previous, "passwd")
	oldGroups, err4 := ReadTable(previous, "group")
	uids, err5 := users.renumber(oldUsers)
	gids, err6 := groups.renumber(oldGroups)
	if err := errors.Join(err1, err2, err3, err4, err5, err6); err != nil {
		return err
	}
	if len(uids)+len(gids) == 0 {
		return nil // the two roots already agree
	}
	users.replace(GIDColumn, gids)
	if err := changeOwners(root, uids, gids); err != nil {
		return err
	}
	return errors.Join(users.write(root, "passwd"), groups.write(root, "group"))
}

// changeOwners replaces user and group IDs on all files below root. uids and gids map old IDs to new IDs.
func changeOwners(root string, uids, gids map[string]string) error {
	newID := func(changed map[string]string, id uint32) int {
		if to, err := strconv.Atoi(changed[strconv.Itoa(int(id))]); err == nil {
			return to
		}
		return -1 // tells chown to leave this ID unchanged
	}
	done := map[uint64]bool{} // by inode: a file with several links must be changed once
	return filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		st := info.Sys().(*syscall.Stat_t)
		uid, gid := newID(uids, st.Uid), newID(gids, st.Gid)
		if uid < 0 && gid < 0 || done[st.Ino] {
			return nil
		}
		done[st.Ino] = true
		// chown clears the setuid and setgid bits and the file's capabilities, so restore them afterward.
		const capability = "security.capability"
		value := make([]byte, 64)
		size, err := unix.Lgetxattr(path, capability, value)
		hasCapabilities := err == nil
		if err := os.Lchown(path, uid, gid); err != nil {
			return err
		}
		if e.Type() == fs.ModeSymlink {
			return nil // chmod would follow the link
		}
		if err := os.Chmod(path, info.Mode()); err != nil {
			return err
		}
		if !hasCapabilities {
			return nil
		}
		return unix.Lsetxattr(path, capability, value[:size], 0)
	})
}

// Inherit copies into a new root file system the system accounts that only the previous one has, without
// passwords. A package that is installed later then finds its account with the ID that
// owns its data. Inherit is idempotent.
func Inherit(root, previous string, logf func(string)) error {
	// locked is what follows the name in the shadow entry of an account without a password.
	files := []struct{ name, shadow, locked string }{
		{"group", "gshadow", ":!::"},
		{"passwd", "shadow", ":!:::::::"},
	}
	for _, file := range files {
		table, err1 := ReadTable(root, file.name)
		shadow, err2 := ReadTable(root, file.shadow)
		old, err3 := ReadTable(previous, file.name)
		oldUsers, err4 := ReadTable(previous, "passwd")
		if err := errors.Join(err1, err2, err3, err4); err != nil {
			return err
		}
		for _, row := range old {
			if !isSystemAccount(row) {
				continue
			}
			name, id := row[NameColumn], row[IDColumn]
			holder := table.Find(IDColumn, id)
			if holder != nil || table.Find(NameColumn, name) != nil {
				if holder == nil || holder[NameColumn] != name {
					logf(fmt.Sprintf("%s had ID %s in the previous root's /etc/%s but not in this one; "+
						"check the owners of its files in /var/lib", name, id, file.name))
				}
				continue
			}
			row[1] = "x" // the password is in the shadow file
			if file.name == "group" {
				// Login accounts are not inherited, so they cannot stay members.
				members := slices.DeleteFunc(strings.Split(row[MembersColumn], ","), func(user string) bool {
					return !isSystemAccount(oldUsers.Find(NameColumn, user))
				})
				row[MembersColumn] = strings.Join(members, ",")
			}
			table = append(table, row)
			if shadow != nil && shadow.Find(NameColumn, name) == nil {
				shadow = append(shadow, strings.Split(name+file.locked, ":"))
			}
		}
		if err := shadow.write(root, file.shadow); err != nil {
			return err
		}
		if err := table.write(root, file.name); err != nil {
			return err
		}
	}
	return nil
}
