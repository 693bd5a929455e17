package accounts

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
)

// A user controls its home directory, so the code in this file trusts nothing in it. It
// works through open directories, follows no link, opens only regular files, and never
// changes a file in place.
const (
	sshDirName = ".ssh"
	keysName   = "authorized_keys"
)

var (
	errSSHDirNotDirectory = errors.New(sshDirName + " is not a directory")
	errUnsafeKeysFile     = errors.New("the file of keys is a link, a special file, too large, or another user's")
)

// isKeysObstacle reports whether err means that ~/.ssh or authorized_keys is something that the
// agent refuses to read, such as a link.
func isKeysObstacle(err error) bool {
	return errors.Is(err, errUnsafeKeysFile) || errors.Is(err, errSSHDirNotDirectory)
}

func (u *localUser) sshDir() string { return path.Join("/", u.home, sshDirName) }

// ensureHome creates the user's home directory if it is missing.
func (u *localUser) ensureHome() error {
	if u.home == noHome {
		return fmt.Errorf("the home of %s is %s; declare another one for its keys", u.name, noHome)
	}
	if err := safepath.CheckResponds(u.home); err != nil {
		return err
	}
	if _, err := os.Lstat(u.home); err == nil {
		return nil
	}
	parent, name, err := safepath.OpenParent(path.Clean(u.home))
	if err != nil {
		return fmt.Errorf("cannot create the home directory; declare its parent before this user: %w", err)
	}
	defer unix.Close(parent)
	return safepath.WrapErrno("create", u.home, u.makeDir(parent, name))
}

// makeDir creates a directory that only the user can enter. The directory gets its name only after
// its owner and mode are set.
func (u *localUser) makeDir(parent int, name string) error {
	temp := uniqueName(name, "new")
	if err := unix.Mkdirat(parent, temp, 0o700); err != nil {
		return err
	}
	private := safepath.Permissions{Mode: 0o700, UID: u.uid, GID: u.gid}
	err := safepath.SetAccess(parent, temp, unix.O_RDONLY|unix.O_DIRECTORY, private)
	if err == nil {
		err = safepath.RenameInDir(parent, temp, name, unix.RENAME_NOREPLACE)
	}
	if err != nil {
		_ = unix.Unlinkat(parent, temp, unix.AT_REMOVEDIR)
	}
	return err
}

// uniqueName returns a file name with a random suffix, so that the user cannot create the file first.
func uniqueName(name, purpose string) string {
	return name + ".muster-" + purpose + "-" + rand.Text()[:8]
}

// moveAside renames an entry that is in the way, so that nothing of the user's is lost.
func moveAside(dir int, name string) error {
	return unix.Renameat(dir, name, dir, uniqueName(name, "old"))
}

// openSSHDir returns a descriptor of ~/.ssh. If create is set, it creates a missing directory, and
// first moves aside a file or link that has the directory's name.
func (u *localUser) openSSHDir(create bool) (int, error) {
	home, name, err := safepath.OpenParent(u.sshDir())
	if err != nil {
		return -1, err
	}
	defer unix.Close(home)
	const flags = unix.O_RDONLY | unix.O_DIRECTORY | unix.O_NOFOLLOW | unix.O_CLOEXEC
	dir, err := unix.Openat(home, name, flags, 0)
	switch {
	case errors.Is(err, unix.ENOTDIR) || errors.Is(err, unix.ELOOP):
		if !create {
			return -1, errSSHDirNotDirectory
		}
		if err := moveAside(home, name); err != nil {
			return -1, err
		}
	case errors.Is(err, unix.ENOENT) && create:
		// The directory is created below.
	default:
		return dir, err
	}
	if err := u.makeDir(home, name); err != nil {
		return -1, err
	}
	return unix.Openat(home, name, flags, 0)
}

// canRead reports whether a file or directory belongs to the user, or to root and is
// readable by all. sshd ignores keys that belong to anyone else. The test also stops a user from
// making the agent read a secret file through a hard link.
func (u *localUser) canRead(st *unix.Stat_t) bool {
	return int(st.Uid) == u.uid || st.Uid == 0 && st.Mode&0o004 != 0
}

// readKeysIn returns the content and the attributes of the named file of keys in dir.
func (u *localUser) readKeysIn(dir int, name string) (text string, st unix.Stat_t, err error) {
	isPlain := func() bool {
		return st.Mode&unix.S_IFMT == unix.S_IFREG && st.Size <= resource.MaxSSHKeyBytes && u.canRead(&st)
	}
	if err := unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW); err != nil {
		return "", st, err
	}
	if !isPlain() {
		return "", st, errUnsafeKeysFile
	}
	fd, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_NOCTTY|unix.O_CLOEXEC, 0)
	if err != nil {
		return "", st, err
	}
	f := os.NewFile(uintptr(fd), name)
	defer f.Close()
	// Check the open file again, because the user may have replaced it since the first check.
	if unix.Fstat(fd, &st) != nil || !isPlain() {
		return "", st, errUnsafeKeysFile
	}
	b, err := io.ReadAll(io.LimitReader(f, resource.MaxSSHKeyBytes))
	return string(b), st, err
}

// readKeys returns the content of authorized_keys, which is empty if there is none.
// ignored reports whether sshd would ignore it because of owners or modes.
func (u *localUser) readKeys() (text string, ignored bool, err error) {
	dir, err := u.openSSHDir(false)
	if safepath.IsNotExist(err) {
		return "", false, nil
	}
	if err != nil {
		return "", false, err
	}
	defer unix.Close(dir)
	text, file, err := u.readKeysIn(dir, keysName)
	if safepath.IsNotExist(err) {
		return "", false, nil
	}
	if err != nil {
		return text, false, err
	}
	var sshDir, home unix.Stat_t
	if err := errors.Join(unix.Fstat(dir, &sshDir), unix.Fstatat(dir, "..", &home, 0)); err != nil {
		return text, false, err
	}
	othersCanWrite := (file.Mode|sshDir.Mode)&0o022 != 0
	return text, othersCanWrite || !u.canRead(&sshDir) || !u.isSafeHome(&home), nil
}

// isSafeHome reports whether sshd reads keys from a home directory. Debian's sshd lets
// the user's own group write to it.
func (u *localUser) isSafeHome(st *unix.Stat_t) bool {
	hasSafeOwner := st.Uid == 0 || int(st.Uid) == u.uid
	worldCanWrite := st.Mode&0o002 != 0
	otherGroupCanWrite := st.Mode&0o020 != 0 && int(st.Gid) != u.gid
	return hasSafeOwner && !worldCanWrite && !otherGroupCanWrite
}

// keysState returns the value of resource.FieldSSHKeys. A problem with the keys file is described
// in the value instead of being an error. If keys are declared, the value then differs from them and
// the agent rewrites the file. If no keys are declared, the problem does not make the user resource fail.
func (u *localUser) keysState() string {
	text, ignored, err := u.readKeys()
	state := resource.FormatSSHKeys(text)
	switch {
	case err != nil:
		return "unknown (" + err.Error() + ")"
	case ignored && state != resource.EmptyList:
		return state + " with an unsafe owner or mode"
	}
	return state
}

// describeKeysObstacle names what writeKeys will move aside, or returns "".
func (u *localUser) describeKeysObstacle() string {
	obstacle := u.sshDir()
	_, _, err := u.readKeys()
	switch {
	case errors.Is(err, errUnsafeKeysFile):
		obstacle = path.Join(obstacle, keysName)
	case !errors.Is(err, errSSHDirNotDirectory):
		return ""
	}
	if target, err := os.Readlink(obstacle); err == nil {
		return fmt.Sprintf("%s, a symbolic link to %q,", obstacle, target)
	}
	return obstacle
}

// writeKeys replaces authorized_keys atomically, or removes it if text is empty.
func (u *localUser) writeKeys(text string) error {
	if old, _, err := u.readKeys(); err == nil && old == "" && text == "" {
		return nil // there are no keys to remove, so do not create ~/.ssh
	}
	dir, err := u.openSSHDir(true)
	if err != nil {
		return safepath.WrapErrno("open", u.sshDir(), err)
	}
	defer unix.Close(dir)
	var st, home unix.Stat_t
	if err := errors.Join(unix.Fstat(dir, &st), unix.Fstatat(dir, "..", &home, 0)); err != nil {
		return safepath.WrapErrno("stat", u.sshDir(), err)
	}
	if !u.canRead(&st) {
		return fmt.Errorf("%s belongs to user %d, so sshd would ignore its keys; make %s its owner", u.sshDir(), st.Uid, u.name)
	}
	if st.Mode&0o022 != 0 {
		if err := unix.Fchmod(dir, st.Mode&0o7755); err != nil {
			return safepath.WrapErrno("change", u.sshDir(), err)
		}
	}
	if err := u.replaceKeysIn(dir, text); err != nil {
		return safepath.WrapErrno("write", path.Join(u.sshDir(), keysName), safepath.ExplainWrite(dir, keysName, err))
	}
	if text != "" && !u.isSafeHome(&home) {
		return fmt.Errorf("others can write to %s, so sshd would ignore its keys; correct the directory's owner and mode", u.home)
	}
	return nil
}

// replaceKeysIn replaces authorized_keys in dir with text, or deletes the file if text is empty. A
// link or another unsafe file of that name is moved aside first.
func (u *localUser) replaceKeysIn(dir int, text string) error {
	if _, _, err := u.readKeysIn(dir, keysName); errors.Is(err, errUnsafeKeysFile) {
		if err := moveAside(dir, keysName); err != nil {
			return err
		}
	}
	if text == "" {
		if err := unix.Unlinkat(dir, keysName, 0); err != nil && !safepath.IsNotExist(err) {
			return err
		}
		return unix.Fsync(dir)
	}
	temp := uniqueName(keysName, "new")
	fd, err := unix.Openat(dir, temp, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return err
	}
	f := os.NewFile(uintptr(fd), temp)
	_, err = f.WriteString(text)
	err = errors.Join(err, f.Chown(u.uid, u.gid), f.Sync(), f.Close())
	if err == nil {
		err = unix.Renameat(dir, temp, dir, keysName)
	}
	if err != nil {
		_ = unix.Unlinkat(dir, temp, 0)
		return err
	}
	return unix.Fsync(dir)
}

// retireKeys renames the authorized_keys of a user that is being removed. The home directory stays,
// so the keys would otherwise give access to a later account of the same name, or to this account
// after the machine boots an older root file system.
func (u *localUser) retireKeys() error {
	home, name, err := safepath.OpenParent(u.sshDir())
	if err != nil {
		return nil // the agent cannot have written keys there
	}
	defer unix.Close(home)
	var st unix.Stat_t
	if unix.Fstatat(home, name, &st, unix.AT_SYMLINK_NOFOLLOW) != nil || int(st.Uid) != u.uid {
		return nil // ~/.ssh is missing, or belongs to another user who has the same home
	}
	dir, err := u.openSSHDir(true)
	if err != nil {
		return safepath.WrapErrno("open", u.sshDir(), err)
	}
	defer unix.Close(dir)
	// The rename overwrites the keys that an earlier removal left. It fails if the user has created a
	// directory of that name, and the keys then get a random name.
	if err = unix.Renameat(dir, keysName, dir, keysName+".muster-removed"); err != nil {
		err = moveAside(dir, keysName)
	}
	if err != nil && !safepath.IsNotExist(err) {
		return safepath.WrapErrno("rename", path.Join(u.sshDir(), keysName), safepath.ExplainWrite(dir, keysName, err))
	}
	return unix.Fsync(dir)
}

// BackupKeys copies an adopted user's authorized_keys, and returns the path of the copy. The copy is
// empty if the file is missing, or if something that writeKeys will move aside is in its place.
func (d *Driver) BackupKeys(ref resource.Ref) (string, error) {
	u, err := d.findUser(ref.Key())
	text := ""
	if u != nil {
		text, _, err = u.readKeys()
	}
	if err != nil && !isKeysObstacle(err) {
		return "", err
	}
	if err := os.MkdirAll(d.originals, 0o700); err != nil {
		return "", err
	}
	to := path.Join(d.originals, state.OriginalName(ref))
	return to, atomicfile.Replace(to, []byte(text), 0o600)
}

// RestoreKeys replaces a user's authorized_keys with the backup, or removes the file if the user
// had no keys before. o is the agent's record of the user resource, and holds the backup's path. The
// argument state gives the user's home directory and IDs.
func RestoreKeys(o resource.Owned, state resource.State) error {
	u := &localUser{name: o.Ref.Key(), home: state[resource.FieldHome]}
	if _, err := fmt.Sscan(state[resource.FieldUID]+" "+state[resource.FieldGroupID], &u.uid, &u.gid); err != nil {
		return fmt.Errorf("cannot read the IDs of %s: %w", u.name, err)
	}
	if _, err := os.Lstat(u.home); safepath.IsNotExist(err) {
		return nil
	}
	if awaitsBackup(o) {
		return nil
	}
	original, err := readOriginalKeys(o)
	if err != nil {
		return err
	}
	return u.writeKeys(original)
}

// awaitsBackup reports whether o is an adopted user whose keys have no backup yet. The agent makes
// the backup before its first change, so such a user still has the original keys.
func awaitsBackup(o resource.Owned) bool {
	return o.Origin == resource.OriginAdopted && o.Original == "" && !o.OriginalLost
}

// readOriginalKeys returns the backup of a user's authorized_keys, which is empty if there is none.
func readOriginalKeys(o resource.Owned) (string, error) {
	if o.Original == "" {
		return "", nil
	}
	text, err := os.ReadFile(o.Original)
	if err != nil {
		return "", fmt.Errorf("cannot read the backup of the original keys: %w", err)
	}
	return string(text), nil
}

// RevokeKeys removes those of a user's SSH keys that are not in the given list. It never adds a key. If
// the list is nil, it keeps the keys that the user had before the agent changed them. It reports
// whether there was anything to remove.
func (d *Driver) RevokeKeys(o resource.Owned, declared []string) (bool, error) {
	u, err := d.findUser(o.Ref.Key())
	if err != nil {
		return false, err
	}
	if u == nil || awaitsBackup(o) {
		return false, nil
	}
	if declared == nil {
		original, err := readOriginalKeys(o)
		if err != nil {
			return false, err
		}
		declared = strings.Split(original, "\n")
	}
	return u.keepOnlyKeys(declared)
}

// replaceKeys removes those of a user's SSH keys that have one of the given identities, and keeps the others. It
// then adds those of newKeys that the user lacks.
func (d *Driver) replaceKeys(name string, identities, newKeys []string) error {
	u, err := d.findUser(name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil
	}
	text, _, _ := u.readKeys() // keepOnlyKeys deals with a failure
	isRevoked := func(line string) bool { return slices.Contains(identities, resource.KeyIdentity(line)) }
	kept := slices.DeleteFunc(strings.Split(strings.TrimSpace(text), "\n"), isRevoked)
	if _, err := u.keepOnlyKeys(kept); err != nil {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(newKeys), func(line string) bool { return resource.HasKey(kept, line) })
	if len(missing) == 0 {
		return nil
	}
	return u.writeKeys(strings.TrimSpace(strings.Join(slices.Concat(kept, missing), "\n")) + "\n")
}

// keepOnlyKeys removes all but the allowed keys from authorized_keys, and reports whether there was
// anything to remove.
func (u *localUser) keepOnlyKeys(allowed []string) (bool, error) {
	text, _, err := u.readKeys()
	if isKeysObstacle(err) {
		// sshd may follow a link to keys that the agent cannot check, so move the link aside.
		return true, u.writeKeys("")
	}
	if err != nil {
		return false, err
	}
	isAllowed := map[string]bool{}
	for _, key := range allowed {
		isAllowed[strings.TrimSpace(key)] = true
	}
	var kept strings.Builder
	for line := range strings.Lines(text) {
		if isAllowed[strings.TrimSpace(line)] {
			kept.WriteString(line)
		}
	}
	if resource.FormatSSHKeys(kept.String()) == resource.FormatSSHKeys(text) {
		return false, nil
	}
	if u.writeKeys(kept.String()) == nil {
		return true, nil
	}
	// The user may have filled its disk or its quota. Deleting the file needs no space, and frees some.
	if err := u.writeKeys(""); err != nil {
		return true, err
	}
	// The keys are revoked even if this write fails, and a later apply adds the allowed keys again.
	_ = u.writeKeys(kept.String())
	return true, nil
}
