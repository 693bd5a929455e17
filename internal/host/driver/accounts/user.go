package accounts

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/tool"
)

// A localUser is an entry of /etc/passwd.
type localUser struct {
	name, home, shell string
	uid, gid          int
}

// findUser returns a user, or nil if it does not exist.
func (d *Driver) findUser(name string) (*localUser, error) {
	const homeColumn, shellColumn = 5, 6
	row, err := d.users.Row(name)
	if err != nil {
		return nil, err
	}
	if row == nil {
		return nil, nil
	}
	const malformed = "the entry of %s in %s is malformed; check it with pwck"
	if len(row) <= shellColumn {
		return nil, fmt.Errorf(malformed, name, d.users.File)
	}
	gid, err := strconv.Atoi(row[passwd.GIDColumn])
	if err != nil {
		return nil, fmt.Errorf(malformed, name, d.users.File)
	}
	uid, err := strconv.Atoi(row[passwd.IDColumn])
	return &localUser{name, row[homeColumn], row[shellColumn], uid, gid}, err
}

// ReadUser returns the state of a user, or nil if it does not exist.
func (d *Driver) ReadUser(name string) (resource.State, error) {
	u, err := d.findUser(name)
	if err != nil {
		return nil, err
	}
	if u == nil {
		return nil, d.checkNotInDirectory(resource.NewRef(resource.KindUser, name))
	}
	if err := d.groups.Load(); err != nil {
		return nil, err
	}
	var groups []string
	for group, row := range d.groups.Rows {
		// The first test is only a shortcut, which saves splitting the members of most groups.
		members := row[passwd.MembersColumn]
		if strings.Contains(members, name) && slices.Contains(strings.Split(members, ","), name) {
			groups = append(groups, group)
		}
	}
	state := resource.State{
		resource.FieldType:    string(resource.KindUser),
		resource.FieldUID:     strconv.Itoa(u.uid),
		resource.FieldGroup:   d.groups.LookupName(uint32(u.gid)),
		resource.FieldGroupID: strconv.Itoa(u.gid),
		resource.FieldGroups:  resource.FormatGroups(groups),
		resource.FieldHome:    u.home,
		resource.FieldShell:   u.shell,
		resource.FieldSSHKeys: u.keysState(),
	}
	const expiryColumn = 7
	// An unfinished RemoveUser shows as a special expiry date in the shadow file. Only root can read
	// that file. The error does not matter, because an agent that is not
	// root cannot have begun to remove a user either.
	shadow, _ := passwd.ReadTable("/", "shadow")
	if row := shadow.Find(passwd.NameColumn, name); len(row) > expiryColumn && row[expiryColumn] == removalExpiry {
		state[resource.FieldRemoving] = resource.Yes
	}
	return state, nil
}

// removalExpiry is the expiry date, in days since 1970, that disables an account during its
// removal. It differs from 1, which administrators use to lock an account.
const removalExpiry = "2"

// PutUser creates or updates a user. The second argument is the user's present state, or nil if the user
// does not exist.
func (d *Driver) PutUser(want *resource.User, current resource.State) error {
	if len(want.RevokedKeys) > 0 {
		return d.replaceKeys(want.Name, want.RevokedKeys, want.NewKeys)
	}
	err := d.checkPrerequisites(want)
	if err != nil {
		return err
	}
	if current == nil {
		err = d.addUser(want)
	} else {
		err = d.modifyUser(want.Name, want.State(), current)
	}
	if err != nil {
		return err
	}
	u, err := d.findUser(want.Name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil // the agent reads the user again afterward, and reports that it is missing
	}
	hasNewHome := want.Home != "" && want.Home != noHome && want.Home != current[resource.FieldHome]
	if hasNewHome || len(want.SSHKeys) > 0 {
		if err := u.ensureHome(); err != nil {
			return err
		}
	}
	if want.SSHKeys == nil || u.keysState() == want.State()[resource.FieldSSHKeys] {
		return nil
	}
	if len(want.SSHKeys) > 0 {
		if err := d.allowKeyLogin(u.name); err != nil {
			return err
		}
	}
	// writeKeys renames whatever is in the way of the keys' file, so describe that first.
	obstacle := u.describeKeysObstacle()
	if err := u.writeKeys(want.AuthorizedKeys()); err != nil {
		return err
	}
	if obstacle != "" {
		d.Remarks.Add(u.name, "%s was in the way of its keys, and now has .muster-old in its name", obstacle)
	}
	return nil
}

// noHome is the path that Debian gives accounts without a home directory. It must never exist.
const noHome = "/nonexistent"

// checkPrerequisites verifies that the user's groups and shell exist. useradd accepts a
// missing shell, but sshd then refuses the login.
func (d *Driver) checkPrerequisites(u *resource.User) error {
	for _, group := range append([]string{u.Group}, u.Groups...) {
		if _, err := d.groups.LookupID(group); err != nil {
			if d.groups.Err != nil {
				return d.groups.Err
			}
			return fmt.Errorf("this machine has no group %q; declare it, or the package that creates it, before this user", group)
		}
	}
	if u.Shell == "" || path.Base(u.Shell) == "nologin" {
		return nil
	}
	if _, err := os.Stat(u.Shell); err != nil {
		return fmt.Errorf("this machine has no shell %s; declare its package before this user", u.Shell)
	}
	return nil
}

// addUser creates a user and, unless it has another primary group, its own group.
func (d *Driver) addUser(u *resource.User) error {
	if err := d.checkDirectoriesAnswer(resource.KindUser); err != nil {
		return err
	}
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	users, groups := d.idSpaces(ids)

	// If the home directory is left from an earlier account, prefer the IDs of its owner. The user
	// then keeps its files even if the agent has lost its record of the IDs.
	home := cmp.Or(u.Home, "/home/"+u.Name)
	if err := safepath.CheckResponds(home); err != nil {
		return err
	}
	preferredUID, preferredGID := noID, noID
	var st unix.Stat_t
	if unix.Lstat(home, &st) == nil && st.Uid != 0 && users.isUnassigned(int(st.Uid)) {
		preferredUID = int(st.Uid)
		if groups.isUnassigned(int(st.Gid)) {
			preferredGID = int(st.Gid)
		}
	}
	uid, err := users.choose(u.Name, u.UID, preferredUID, u.System)
	if err != nil {
		return err
	}
	canLogIn := !u.System || len(u.SSHKeys) > 0
	// st.Uid is 0 if the home directory does not exist or belongs to root.
	if canLogIn && st.Uid != 0 && int(st.Uid) != uid {
		return fmt.Errorf("%s already belongs to user %s; declare that uid or another home, or change the directory's owner to %d",
			home, d.users.LookupName(st.Uid), uid)
	}
	ids.Users[u.Name] = uid

	// Without a password, useradd locks the account, and sshd without PAM then refuses keys.
	command := []string{"useradd", "--uid", strconv.Itoa(uid), "--password", passwd.NoPassword}
	switch {
	case u.Group != "":
		command = append(command, "--gid", u.Group)
	case d.groups.Rows[u.Name] != nil:
		command = append(command, "--gid", u.Name)
	default:
		if preferredGID == noID && groups.isFree(uid) {
			preferredGID = uid
		}
		gid, err := groups.choose(u.Name, nil, preferredGID, u.System)
		if err != nil {
			return err
		}
		// useradd has no option for the ID of the group that it creates, so narrow the range from
		// which it chooses to that one ID.
		command = append(command, "--user-group")
		for _, limit := range []string{"GID_MIN", "GID_MAX", "SYS_GID_MIN", "SYS_GID_MAX"} {
			command = append(command, "--key", fmt.Sprintf("%s=%d", limit, gid))
		}
		ids.Groups[u.Name] = gid
	}
	// If a group with the user's name exists already, it must survive the user's removal.
	ids.SharedGroups[u.Name] = d.groups.Rows[u.Name] != nil
	if len(u.Groups) > 0 {
		command = append(command, "--groups", strings.Join(u.Groups, ","))
	}
	if u.System {
		command = append(command, "--system")
	}
	if u.Home != "" {
		command = append(command, "--home-dir", u.Home)
	}
	if canLogIn && u.Home != noHome {
		command = append(command, "--create-home")
	} else {
		command = append(command, "--no-create-home")
	}
	if u.Shell != "" {
		command = append(command, "--shell", u.Shell)
	} else if !canLogIn {
		command = append(command, "--shell", nologinShell())
	}
	if err := d.run(append(command, "--", u.Name)...); err != nil {
		return explainIDInUse(err, "uid")
	}
	return d.saveIDs(ids)
}

func nologinShell() string {
	for _, shell := range []string{"/usr/sbin/nologin", "/sbin/nologin"} {
		if _, err := os.Stat(shell); err == nil {
			return shell
		}
	}
	return "/bin/false"
}

// usermodOptions maps each field of a user's state to the option of usermod that changes it.
var usermodOptions = map[string]string{
	resource.FieldUID:      "--uid",
	resource.FieldGroup:    "--gid",
	resource.FieldGroupID:  "--gid",
	resource.FieldGroups:   "--groups",
	resource.FieldHome:     "--home",
	resource.FieldShell:    "--shell",
	resource.FieldRemoving: "--expiredate",
}

// modifyUser changes the fields of /etc/passwd and /etc/group that differ from want.
func (d *Driver) modifyUser(name string, want, current resource.State) error {
	var options []string
	for _, diff := range resource.Differences(current, want) {
		if option := usermodOptions[diff.Field]; option != "" {
			// A state writes "no groups" as resource.EmptyList, whereas usermod takes an empty argument.
			options = append(options, option, strings.TrimPrefix(diff.Want, resource.EmptyList))
		}
	}
	if len(options) == 0 {
		return nil
	}
	err := d.run(slices.Concat([]string{"usermod"}, options, []string{"--", name})...)
	if exitedWith(err, exitUserBusy) {
		return fmt.Errorf("%w; its uid and home can change only while it has no processes", err)
	}
	if err != nil {
		return err
	}
	if !slices.Contains(options, "--uid") {
		return nil // there is no new ID to record
	}
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	ids.Users[name], _ = strconv.Atoi(want[resource.FieldUID])
	return d.saveIDs(ids)
}

// allowKeyLogin unlocks an account that is locked only because it never had a password, since sshd
// without PAM refuses keys for a locked account. The account still accepts no password. An account whose
// password an administrator has locked stays locked.
func (d *Driver) allowKeyLogin(name string) error {
	const hashColumn = 1
	shadow, err := passwd.ReadTable("/", "shadow")
	if err != nil {
		return err
	}
	row := shadow.Find(passwd.NameColumn, name)
	if len(row) > hashColumn && (row[hashColumn] == "!" || row[hashColumn] == "!!") {
		if err := d.run("usermod", "--password", passwd.NoPassword, "--", name); err != nil {
			return err
		}
		d.Remarks.Add(name, "its account was locked, and now accepts keys but no password")
	}
	return nil
}

// RestoreUser undoes the agent's changes to a user: each field that the agent has set (o.Applied)
// gets the value that it had before (o.Found). The SSH keys come from their backup, and are removed
// if there is no backup.
func (d *Driver) RestoreUser(o resource.Owned) error {
	name := o.Ref.Key()
	current, err := d.ReadUser(name)
	if err != nil {
		return err
	}
	if current == nil {
		return nil // someone has deleted the user
	}
	original := resource.State{}
	for field := range o.Applied {
		if value, known := o.Found[field]; known {
			original[field] = value
		}
	}
	if groups, named := original[resource.FieldGroups]; named {
		// Leave out the groups that have been deleted since, which usermod would refuse.
		existing := slices.DeleteFunc(strings.Split(groups, ","), func(g string) bool { return d.groups.Rows[g] == nil })
		original[resource.FieldGroups] = resource.FormatGroups(existing)
	}
	// Restore the keys first. They are in the declared home directory, which usermod may change, and
	// they must be revoked even if usermod fails.
	if _, named := original[resource.FieldSSHKeys]; named {
		if err := RestoreKeys(o, current); err != nil {
			return err
		}
	}
	return d.modifyUser(name, original, current)
}

// RemoveUser ends a user's access and deletes the account. Its files stay.
func (d *Driver) RemoveUser(name string) error {
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	u, err := d.findUser(name)
	if err != nil {
		return err
	}
	if u == nil {
		// The account is gone, for example because a new image has replaced /etc/passwd. Its home directory
		// may still have SSH keys, so disable those, unless another account now has the UID.
		if uid, known := ids.Users[name]; known && d.users.Holder(uid) == "" {
			former := localUser{name: name, home: "/home/" + name, uid: uid, gid: noID}
			return former.retireKeys()
		}
		return nil
	}
	for other, row := range d.users.Rows {
		if other != name && row[passwd.IDColumn] == strconv.Itoa(u.uid) {
			return fmt.Errorf("refusing to remove %s: it shares uid %d with %s, whose processes would be killed; remove it with userdel", name, u.uid, other)
		}
	}
	if u.uid == 0 {
		return errors.New("refusing to remove the user with uid 0")
	}

	// Record the UID and GID as used, so that no other account gets them and with them the user's files.
	group, err := d.groups.Row(name)
	if err != nil {
		return err
	}
	ids.Users[name] = u.uid
	if group != nil {
		ids.Groups[name], _ = strconv.Atoi(group[passwd.IDColumn])
	}
	if err := d.saveIDs(ids); err != nil {
		return err
	}

	// An expired account cannot log in again while its processes are being killed.
	if err := d.run("usermod", "--expiredate", removalExpiry, "--", name); err != nil {
		return err
	}
	endSessions(name)
	if err := killProcesses(u.uid); err != nil {
		return err
	}
	if err := u.retireKeys(); err != nil {
		return err
	}
	err = d.run("userdel", "--", name)
	if exitedWith(err, exitUserBusy) {
		// userdel still sees a process of the user, such as a zombie or a service that was restarted.
		err = d.run("userdel", "--force", "--", name)
	}
	if err != nil {
		return err
	}

	if isResolved(resource.NewRef(resource.KindUser, name)) {
		d.Remarks.Add(name, "a directory service, such as LDAP, also has this user, who may still log in")
	}

	// userdel also deletes the group of the same name. Create that group again if others need it.
	if remaining, _ := d.groups.Row(name); group != nil && remaining == nil {
		gid := group[passwd.IDColumn]
		if ids.SharedGroups[name] || d.isPrimaryGroup(gid) {
			err = d.run("groupadd", "--gid", gid, "--", name)
		} else {
			d.Remarks.Add(name, "its group %s was deleted with it", name)
		}
	}
	return errors.Join(err, killProcesses(u.uid)) // again, for any process that has started since the first time
}

func (d *Driver) isPrimaryGroup(gid string) bool {
	_ = d.users.Load() // an unreadable file counts as having no users
	for _, row := range d.users.Rows {
		if row[passwd.GIDColumn] == gid {
			return true
		}
	}
	return false
}

// endSessions asks systemd-logind, if there is one, to end a user's sessions. That
// includes the processes that the user started through sudo.
func endSessions(name string) {
	if _, err := exec.LookPath("loginctl"); err != nil {
		return
	}
	// The errors are ignored, because these commands fail for a user without sessions.
	for _, command := range [][]string{{"loginctl", "disable-linger"}, {"loginctl", "kill-user", "--signal=KILL"}} {
		_, _ = tool.Run(append(command, "--", name), killTimeout, nil)
	}
}
