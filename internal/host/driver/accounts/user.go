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
	if row == nil {
		return nil, err
	}
	gid, err := strconv.Atoi(row[passwd.GIDColumn])
	if err != nil || len(row) <= shellColumn {
		return nil, fmt.Errorf("the entry of %s in %s is malformed; check it with pwck", name, d.users.File)
	}
	uid, err := strconv.Atoi(row[passwd.IDColumn])
	return &localUser{name, row[homeColumn], row[shellColumn], uid, gid}, err
}

// ReadUser returns the state of a user, or nil if it does not exist.
func (d *Driver) ReadUser(name string) (resource.State, error) {
	u, err := d.findUser(name)
	if u == nil {
		return nil, err
	}
	if err := d.groups.Load(); err != nil {
		return nil, err
	}
	var groups []string
	for group, row := range d.groups.Rows {
		if members := row[passwd.MembersColumn]; strings.Contains(members, name) && slices.Contains(strings.Split(members, ","), name) {
			groups = append(groups, group)
		}
	}
	state := resource.State{
		resource.FieldType: string(resource.KindUser), resource.FieldUID: strconv.Itoa(u.uid),
		resource.FieldGroup: d.groups.LookupName(uint32(u.gid)), resource.FieldGroupID: strconv.Itoa(u.gid),
		resource.FieldGroups: resource.FormatGroups(groups), resource.FieldHome: u.home, resource.FieldShell: u.shell,
		resource.FieldSSHKeys: u.keysState(),
	}
	const expiryColumn = 7
	shadow, _ := passwd.ReadTable("/", "shadow") // only root can read it, and only root can have begun a removal
	if row := shadow.Find(passwd.NameColumn, name); len(row) > expiryColumn && row[expiryColumn] == removalExpiry {
		state[resource.FieldRemoving] = resource.Yes
	}
	return state, nil
}

// removalExpiry is the expiry date, in days since 1970, that disables an account during its
// removal. It differs from 1, which administrators use to lock an account.
const removalExpiry = "2"

// PutUser creates a user if current is nil, and updates it otherwise.
func (d *Driver) PutUser(want *resource.User, current resource.State) error {
	err := d.checkPrerequisites(want)
	if err == nil && current == nil {
		err = d.addUser(want)
	} else if err == nil {
		err = d.modifyUser(want.Name, want.State(), current)
	}
	if err != nil {
		return err
	}
	u, err := d.findUser(want.Name)
	if u == nil {
		return err // the agent's read-back reports a missing user
	}
	if want.Home != "" && want.Home != current[resource.FieldHome] && want.Home != noHome || len(want.SSHKeys) > 0 {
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
	obstacle := u.describeKeysObstacle()
	if err := u.writeKeys(want.AuthorizedKeys()); err != nil {
		return err
	}
	if obstacle != "" {
		d.Remarks.Add(u.name, "%s was in the way of its keys, and now has .muster-old in its name", obstacle)
	}
	return nil
}

// noHome is Debian's home for accounts that have none. It must never exist.
const noHome = "/nonexistent"

// checkPrerequisites verifies that the user's groups and shell exist. useradd accepts a
// missing shell, but sshd then refuses the login.
func (d *Driver) checkPrerequisites(u *resource.User) error {
	for _, group := range append([]string{u.Group}, u.Groups...) {
		if _, err := d.groups.LookupID(group); err != nil {
			return cmp.Or(d.groups.Err, fmt.Errorf("this machine has no group %q; declare it, or the package that creates it, before this user", group))
		}
	}
	if _, err := os.Stat(u.Shell); err != nil && u.Shell != "" && path.Base(u.Shell) != "nologin" {
		return fmt.Errorf("this machine has no shell %s; declare its package before this user", u.Shell)
	}
	return nil
}

// addUser creates a user and, unless it has another primary group, its own group.
func (d *Driver) addUser(u *resource.User) error {
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	users, groups := d.idSpaces(ids)
	// The owner of a leftover home directory gives the IDs, even if the agent's state was lost.
	home, homeUID, homeGID := cmp.Or(u.Home, "/home/"+u.Name), -1, -1
	var st unix.Stat_t
	if unix.Lstat(home, &st) == nil && st.Uid != 0 && users.isUnassigned(int(st.Uid)) {
		if homeUID = int(st.Uid); groups.isUnassigned(int(st.Gid)) {
			homeGID = int(st.Gid)
		}
	}
	uid, err := users.choose(u.Name, u.UID, homeUID, u.System)
	if err != nil {
		return err
	}
	canLogIn := !u.System || len(u.SSHKeys) > 0
	if canLogIn && st.Uid != 0 && int(st.Uid) != uid {
		return fmt.Errorf("%s already belongs to user %s; declare that uid or another home, or change the directory's owner to %d", home, d.users.LookupName(st.Uid), uid)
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
		if homeGID < 0 && groups.isFree(uid) {
			homeGID = uid
		}
		gid, err := groups.choose(u.Name, nil, homeGID, u.System)
		if err != nil {
			return err
		}
		// useradd has no option for the ID of the group that it creates.
		command = append(command, "--user-group")
		for _, limit := range []string{"GID_MIN", "GID_MAX", "SYS_GID_MIN", "SYS_GID_MAX"} {
			command = append(command, "--key", fmt.Sprintf("%s=%d", limit, gid))
		}
		ids.Groups[u.Name] = gid
	}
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

var usermodOptions = map[string]string{resource.FieldUID: "--uid", resource.FieldGroup: "--gid", resource.FieldGroupID: "--gid",
	resource.FieldGroups: "--groups", resource.FieldHome: "--home", resource.FieldShell: "--shell", resource.FieldRemoving: "--expiredate"}

// modifyUser changes the fields of /etc/passwd and /etc/group that differ from want.
func (d *Driver) modifyUser(name string, want, current resource.State) error {
	var options []string
	for _, diff := range resource.Differences(current, want) {
		if option := usermodOptions[diff.Field]; option != "" {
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
	if err != nil || !slices.Contains(options, "--uid") {
		return err
	}
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	ids.Users[name], _ = strconv.Atoi(want[resource.FieldUID])
	return d.saveIDs(ids)
}

// allowKeyLogin marks a user that never had a password as having none, instead of as
// locked. A password that an administrator has locked stays locked.
func (d *Driver) allowKeyLogin(name string) error {
	shadow, err := passwd.ReadTable("/", "shadow")
	if row := shadow.Find(passwd.NameColumn, name); len(row) > 1 && (row[1] == "!" || row[1] == "!!") {
		if err := d.run("usermod", "--password", passwd.NoPassword, "--", name); err != nil {
			return err
		}
		d.Remarks.Add(name, "its account was locked, and now accepts keys but no password")
	}
	return err
}

// RestoreUser gives each field of o.Applied its value in o.Found. The keys come from
// the backup, and are removed if there is none.
func (d *Driver) RestoreUser(o resource.Owned) error {
	name := o.Ref.Key()
	current, err := d.ReadUser(name)
	if current == nil {
		return err
	}
	original := resource.State{}
	for field := range o.Applied {
		if value, known := o.Found[field]; known {
			original[field] = value
		}
	}
	if groups, named := original[resource.FieldGroups]; named {
		original[resource.FieldGroups] = resource.FormatGroups(slices.DeleteFunc(strings.Split(groups, ","), func(g string) bool { return d.groups.Rows[g] == nil }))
	}
	// The keys go first: they are in the declared home, and must be revoked even if usermod fails.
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
	if uid, known := ids.Users[name]; u == nil && err == nil && known && d.users.Holder(uid) == "" {
		// In a new root the user is missing, but its home still has the keys.
		return (&localUser{name: name, home: "/home/" + name, uid: uid, gid: -1}).retireKeys()
	}
	if u == nil {
		return err
	}
	for other, row := range d.users.Rows {
		if other != name && row[passwd.IDColumn] == strconv.Itoa(u.uid) {
			return fmt.Errorf("refusing to remove %s: it shares uid %d with %s, whose processes would be killed; remove it with userdel", name, u.uid, other)
		}
	}
	if u.uid == 0 {
		return errors.New("refusing to remove the user with uid 0")
	}
	group, err := d.groups.Row(name)
	if err != nil {
		return err
	}
	if ids.Users[name] = u.uid; group != nil {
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
	if err = d.run("userdel", "--", name); exitedWith(err, exitUserBusy) { // a zombie, or a service that restarts
		err = d.run("userdel", "--force", "--", name)
	}
	if err != nil {
		return err
	}
	// userdel also deletes the group of the same name.
	if left, _ := d.groups.Row(name); left == nil && group != nil && (ids.SharedGroups[name] || d.isPrimaryGroup(group[passwd.IDColumn])) {
		err = d.run("groupadd", "--gid", group[passwd.IDColumn], "--", name)
	} else if left == nil && group != nil {
		d.Remarks.Add(name, "its group %s was deleted with it", name)
	}
	return errors.Join(err, killProcesses(u.uid))
}

func (d *Driver) isPrimaryGroup(gid string) bool {
	_ = d.users.Load() // no users, if the file is unreadable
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
	// These fail for a user without sessions.
	for _, command := range [][]string{{"loginctl", "disable-linger"}, {"loginctl", "kill-user", "--signal=KILL"}} {
		_, _ = tool.Run(append(command, "--", name), killTimeout, nil)
	}
}
