package accounts

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/passwd"
	"muster.internal/internal/sys/atomicfile"
)

// assignedIDsFile is the file in the agent's state directory that holds assignedIDs.
const assignedIDsFile = "account-ids.json"

// noID stands for a user ID or group ID that is not known.
const noID = -1

// assignedIDs records the ID of every account that the agent has created, changed or removed.
// Files can outlive the account that owns them: a new image brings a fresh /etc/passwd, and a removed
// user's home stays. So that those files keep the right owner, an account that is created again gets
// its former ID, and the agent chooses that ID for no other account.
type assignedIDs struct {
	Users  map[string]int `json:"users"`
	Groups map[string]int `json:"groups"`
	// SharedGroups marks the groups that were not created as part of the user of the
	// same name, and so must survive that user.
	SharedGroups map[string]bool `json:"shared_groups"`
}

func (d *Driver) idsPath() string {
	return filepath.Join(filepath.Dir(d.originals), assignedIDsFile)
}

func (d *Driver) loadIDs() (assignedIDs, error) {
	ids := assignedIDs{map[string]int{}, map[string]int{}, map[string]bool{}}
	text, err := os.ReadFile(d.idsPath())
	if errors.Is(err, fs.ErrNotExist) {
		return ids, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &ids)
	}
	if err != nil {
		return ids, fmt.Errorf("cannot read the IDs of earlier accounts; repair or delete %s: %w", d.idsPath(), err)
	}
	return ids, nil
}

func (d *Driver) saveIDs(ids assignedIDs) error {
	text, err := json.Marshal(ids)
	if err != nil {
		return err
	}
	return atomicfile.Replace(d.idsPath(), text, 0o600)
}

// An idSpace is the user IDs or the group IDs of a machine.
type idSpace struct {
	field    string // "uid" or "gid"
	accounts *passwd.Cache
	assigned map[string]int // the IDs that the agent has recorded, by account name
	declared map[int]bool   // the IDs that the declaration sets explicitly
	homes    map[int]bool   // the owners of the directories in /home
}

// idSpaces collects the user IDs and the group IDs that are taken on this machine.
func (d *Driver) idSpaces(ids assignedIDs) (users, groups idSpace) {
	users = idSpace{"uid", d.users, ids.Users, map[int]bool{}, map[int]bool{}}
	groups = idSpace{"gid", d.groups, ids.Groups, map[int]bool{}, map[int]bool{}}
	for i := range d.declared {
		r := &d.declared[i]
		if r.User != nil && r.User.UID != nil {
			users.declared[int(*r.User.UID)] = true
		} else if r.Group != nil && r.Group.GID != nil {
			groups.declared[int(*r.Group.GID)] = true
		}
	}
	homes, _ := filepath.Glob("/home/*")
	for _, home := range homes {
		var st unix.Stat_t
		if unix.Lstat(home, &st) == nil {
			users.homes[int(st.Uid)] = true
			groups.homes[int(st.Gid)] = true
		}
	}
	return users, groups
}

// isUnassigned reports whether id is not recorded for an earlier account, not used by an existing
// account, and not declared for any account.
func (s idSpace) isUnassigned(id int) bool {
	for _, assigned := range s.assigned {
		if assigned == id {
			return false
		}
	}
	return s.accounts.Holder(id) == "" && !s.declared[id]
}

// isFree reports whether a new account can have id without becoming the owner of another account's files.
func (s idSpace) isFree(id int) bool { return s.isUnassigned(id) && !s.homes[id] }

// choose returns the ID for a new account. It takes the first of these that exists:
//   - declaredID, unless it is nil;
//   - the ID that an account of this name had before;
//   - preferredID, unless it is noID;
//   - a free ID in the range for system accounts if system is set, or else for login accounts.
func (s idSpace) choose(name string, declaredID *int64, preferredID int, system bool) (int, error) {
	id, known := s.assigned[name]
	if declaredID != nil {
		id = int(*declaredID)
	}
	switch holder := s.accounts.Holder(id); {
	case declaredID != nil && holder != "":
		return 0, fmt.Errorf("%s %d belongs to %s; declare another one", s.field, id, holder)
	case known && holder != "":
		return 0, fmt.Errorf("%s had %s %d, which now belongs to %s; declare another %[2]s and change the owner of its files",
			name, s.field, id, holder)
	case declaredID != nil || known:
		return id, nil
	case preferredID != noID:
		return preferredID, nil
	}

	// Like useradd, search upward from the highest ID of a login account, and wrap around. For a
	// system account, search downward from the end of the range.
	first, last := loginDefsRange(strings.ToUpper(s.field), system)
	start, size := 0, last-first+1
	for used := range s.accounts.Names {
		if !system && int(used) >= first && int(used) <= last {
			start = max(start, int(used)-first+1)
		}
	}
	for i := range size {
		id = first + (start+i)%size
		if system {
			id = last - i
		}
		if s.isFree(id) {
			return id, nil
		}
	}
	return 0, fmt.Errorf("no %s from %d to %d is free; declare one", s.field, first, last)
}

// loginDefsRange returns the range for new IDs from login.defs(5). kind is "UID" or "GID".
func loginDefsRange(kind string, system bool) (first, last int) {
	limits := map[string]int{kind + "_MIN": 1000, kind + "_MAX": 60000, "SYS_" + kind + "_MIN": passwd.FirstSystemID + 1}
	text, _ := os.ReadFile("/etc/login.defs")
	for line := range strings.Lines(string(text)) {
		if f := strings.Fields(line); len(f) > 1 {
			if n, err := strconv.Atoi(f[1]); err == nil {
				limits[f[0]] = n
			}
		}
	}
	if !system {
		return limits[kind+"_MIN"], limits[kind+"_MAX"]
	}
	last = limits["SYS_"+kind+"_MAX"]
	if last == 0 {
		last = limits[kind+"_MIN"] - 1
	}
	return limits["SYS_"+kind+"_MIN"], last
}
