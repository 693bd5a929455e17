package linux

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
)

// Debian assigns system accounts the next free ID in this range, so the same account can
// have different IDs in two roots. The shared data keeps its numeric owners, because the
// IDs in container volumes are not the host's. Each root is adapted to the data instead.
const firstSystemID, lastSystemID = 100, 999

// Columns of passwd(5) and group(5).
const (
	nameColumn    = 0
	idColumn      = 2
	gidColumn     = 3 // passwd
	membersColumn = 3 // group and gshadow
)

// An accountTable holds the rows of passwd, group, shadow or gshadow.
type accountTable [][]string

func readAccountTable(root, name string) (t accountTable, err error) {
	text, err := os.ReadFile(filepath.Join(root, "etc", name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for line := range strings.Lines(string(text)) {
		t = append(t, strings.Split(strings.TrimSuffix(line, "\n"), ":"))
	}
	return t, err
}

func (t accountTable) write(root, name string) error {
	var text strings.Builder
	for _, row := range t {
		text.WriteString(strings.Join(row, ":") + "\n")
	}
	file := filepath.Join(root, "etc", name)
	if old, _ := os.ReadFile(file); string(old) == text.String() {
		return nil
	}
	if strings.HasSuffix(name, "shadow") {
		return replaceLike(file, []byte(text.String()), 0o600)
	}
	return writeIfChanged(file, text.String(), 0o644)
}

// find returns the first row with this value in a column, or nil.
func (t accountTable) find(column int, value string) []string {
	for _, row := range t {
		if column < len(row) && row[column] == value {
			return row
		}
	}
	return nil
}

func isSystemAccount(row []string) bool {
	if len(row) <= gidColumn {
		return false
	}
	id, err := strconv.Atoi(row[idColumn])
	return err == nil && firstSystemID <= id && id <= lastSystemID
}

// renumber gives t's system accounts the IDs that they have in previous, and moves others
// off the IDs that previous uses. It returns the new ID for each old one that changed.
func (t accountTable) renumber(previous accountTable) (map[string]string, error) {
	changed, next := map[string]string{}, firstSystemID
	for _, row := range t {
		if !isSystemAccount(row) {
			continue
		}
		id := row[idColumn]
		if same := previous.find(nameColumn, row[nameColumn]); isSystemAccount(same) {
			id = same[idColumn]
		} else if previous.find(idColumn, id) != nil {
			for ; previous.find(idColumn, id) != nil || t.find(idColumn, id) != nil; next++ {
				if next > lastSystemID {
					return nil, fmt.Errorf("no system ID is free for %s", row[nameColumn])
				}
				id = strconv.Itoa(next)
			}
		}
		if id != row[idColumn] {
			changed[row[idColumn]] = id
		}
	}
	t.replace(idColumn, changed)
	return changed, nil
}

func (t accountTable) replace(column int, changed map[string]string) {
	for _, row := range t {
		if column < len(row) && changed[row[column]] != "" {
			row[column] = changed[row[column]]
		}
	}
}

// renumberAccounts changes the IDs of a freshly unpacked root's system accounts, and the
// owners of its files, to agree with the previous root. It cannot be repeated after an
// interruption, so it must finish before the root is marked complete.
func renumberAccounts(root, previous string) error {
	users, err1 := readAccountTable(root, "passwd")
	groups, err2 := readAccountTable(root, "group")
	oldUsers, err3 := readAccountTable(previous, "passwd")
	oldGroups, err4 := readAccountTable(previous, "group")
	uids, err5 := users.renumber(oldUsers)
	gids, err6 := groups.renumber(oldGroups)
	if err := errors.Join(err1, err2, err3, err4, err5, err6); err != nil || len(uids)+len(gids) == 0 {
		return err
	}
	users.replace(gidColumn, gids)
	if err := changeOwners(root, uids, gids); err != nil {
		return err
	}
	return errors.Join(users.write(root, "passwd"), groups.write(root, "group"))
}

// changeOwners replaces user and group IDs on all files below root.
func changeOwners(root string, uids, gids map[string]string) error {
	newID := func(changed map[string]string, id uint32) int {
		if to, err := strconv.Atoi(changed[strconv.Itoa(int(id))]); err == nil {
			return to
		}
		return -1 // unchanged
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
		// chown clears the setuid and setgid bits and file capabilities.
		const capability = "security.capability"
		value := make([]byte, 64)
		size, absent := unix.Lgetxattr(path, capability, value)
		if err := os.Lchown(path, uid, gid); err != nil || e.Type() == fs.ModeSymlink {
			return err
		}
		if err := os.Chmod(path, info.Mode()); err != nil || absent != nil {
			return err
		}
		return unix.Lsetxattr(path, capability, value[:size], 0)
	})
}

// inheritAccounts adds the system accounts that only the previous root has, without
// passwords. A package that is installed later then finds its account with the ID that
// owns its data. It can be repeated.
func inheritAccounts(root, previous string, logf func(string)) error {
	for _, file := range []struct{ name, shadow, locked string }{{"group", "gshadow", ":!::"}, {"passwd", "shadow", ":!:::::::"}} {
		table, err1 := readAccountTable(root, file.name)
		shadow, err2 := readAccountTable(root, file.shadow)
		old, err3 := readAccountTable(previous, file.name)
		oldUsers, err4 := readAccountTable(previous, "passwd")
		if err := errors.Join(err1, err2, err3, err4); err != nil {
			return err
		}
		for _, row := range old {
			if !isSystemAccount(row) {
				continue
			}
			name, id := row[nameColumn], row[idColumn]
			if same, holder := table.find(nameColumn, name), table.find(idColumn, id); same != nil || holder != nil {
				if holder == nil || holder[nameColumn] != name {
					logf(fmt.Sprintf("%s had ID %s in the previous root's /etc/%s but not in this one; check the owners of its files in /var/lib", name, id, file.name))
				}
				continue
			}
			if row[1] = "x"; file.name == "group" { // login accounts are not inherited
				members := slices.DeleteFunc(strings.Split(row[membersColumn], ","), func(user string) bool { return !isSystemAccount(oldUsers.find(nameColumn, user)) })
				row[membersColumn] = strings.Join(members, ",")
			}
			table = append(table, row)
			if shadow != nil && shadow.find(nameColumn, name) == nil {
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
