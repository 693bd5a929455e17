// Package files applies files, directories, symbolic links and archives. It never follows an
// untrusted symbolic link on the way to a declared path.
package files

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/tool"
)

const (
	// alwaysHashBytes is the size up to which a file is hashed even if it cannot match its
	// declaration. The agent uses the hash to recognize that something else keeps
	// making the same change to the file.
	alwaysHashBytes = 8 << 20
	validateTimeout = time.Minute
)

// A Driver manages files, directories, symbolic links and archives.
type Driver struct {
	ctx           context.Context // ends downloads and validate commands
	originals     string          // the directory for backups of existing files that the agent has taken over
	users, groups *passwd.Cache
	buffer        []byte       // reused for copying and hashing
	pending       pendingSyncs // for Sync
	elsewhere     pendingSyncs // for SyncElsewhere
	// declared holds the resources of the declaration being applied, by path, and variables holds
	// the values for its templates. Both are nil outside an apply.
	declared  map[string]*resource.Resource
	variables map[string]string
	remarks   tool.Remarks
}

// New returns a driver that keeps its backups in the directory at the path originals. It makes a
// backup when it adopts a file, that is, takes over one that already exists.
func New(originals string, users, groups *passwd.Cache) *Driver {
	return &Driver{
		ctx: context.Background(), originals: originals, users: users, groups: groups,
		buffer: make([]byte, 64<<10),
	}
}

// StopWith makes the driver give up downloads and validate commands when ctx ends, and returns the driver.
func (p *Driver) StopWith(ctx context.Context) *Driver {
	p.ctx = ctx
	return p
}

// Expect sets the declaration that is about to be applied, and its template variables.
func (p *Driver) Expect(d *resource.Declaration, variables map[string]string) {
	p.declared = map[string]*resource.Resource{}
	p.variables = variables
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Kind().IsPath() {
			p.declared[r.Path()] = r
		}
	}
}

var fileTypes = map[uint32]string{
	unix.S_IFREG: "file", unix.S_IFDIR: "directory", unix.S_IFLNK: "symlink",
	unix.S_IFIFO: "named pipe", unix.S_IFSOCK: "socket", unix.S_IFCHR: "device", unix.S_IFBLK: "device",
}

// Read returns the type, owner and mode of a path, the target of a link, and the hash of
// a regular file. The hash is never cached. A file that is too large to match its
// declaration is not read, and its size and time take the place of the hash.
func (p *Driver) Read(file string) (resource.State, error) {
	dir, name, err := safepath.OpenParent(file)
	if safepath.IsNotExist(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer unix.Close(dir)
	var st unix.Stat_t
	err = unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW)
	if safepath.IsNotExist(err) {
		return nil, nil
	}
	if err != nil {
		return nil, safepath.WrapErrno("stat", file, err)
	}
	s := p.stateFromStat(&st)
	switch st.Mode & unix.S_IFMT {
	case unix.S_IFLNK:
		var target string
		target, err = safepath.ReadLink(dir, name)
		s[resource.FieldTarget] = printableName(target)
	case unix.S_IFREG:
		if p.shouldHash(file, st.Size) {
			s[resource.FieldContent], err = p.hashFile(dir, name, st.Size)
		} else {
			modified := time.Unix(st.Mtim.Unix()).UTC().Format(time.RFC3339Nano)
			s[resource.FieldContent] = fmt.Sprintf("%d bytes, modified %s", st.Size, modified)
		}
	}
	if err != nil {
		return nil, safepath.WrapErrno("read", file, err)
	}
	p.useDeclaredNames(file, s, &st)
	return s, nil
}

// shouldHash reports whether a file of this size is small, or could match its declaration. Other
// files are not read, because their owner can make them terabytes long at no cost, as sparse files.
func (p *Driver) shouldHash(file string, size int64) bool {
	r := p.declared[file]
	switch {
	case size <= alwaysHashBytes:
		return true
	case p.declared == nil: // outside an apply, the declared content is not known
		return size <= download.MaxFileBytes
	case r == nil || r.File == nil:
		return false
	case r.File.URL != "": // a download has no declared size
		return size <= download.MaxFileBytes
	}
	text, err := r.File.Text(p.variables)
	return err == nil && size == int64(len(text))
}

// useDeclaredNames puts the declared names of the owner and group into s, if they stand for the
// file's IDs. Several accounts can share an ID, and reporting the name of another such account would
// make the file seem to differ from its declaration.
func (p *Driver) useDeclaredNames(file string, s resource.State, st *unix.Stat_t) {
	var owner, group string
	switch r := p.declared[file]; {
	case r == nil:
	case r.File != nil:
		owner, group = r.File.Owner, r.File.Group
	case r.Directory != nil:
		owner, group = r.Directory.Owner, r.Directory.Group
	case r.Archive != nil:
		owner, group = r.Archive.Owner, r.Archive.Group
	}
	if p.users.HasID(owner, st.Uid) {
		s[resource.FieldOwner] = owner
	}
	if p.groups.HasID(group, st.Gid) {
		s[resource.FieldGroup] = group
	}
}

func (p *Driver) stateFromStat(st *unix.Stat_t) resource.State {
	return resource.State{
		resource.FieldType:    fileTypes[st.Mode&unix.S_IFMT],
		resource.FieldMode:    resource.FormatMode(st.Mode),
		resource.FieldOwner:   p.users.LookupName(st.Uid),
		resource.FieldOwnerID: strconv.Itoa(int(st.Uid)),
		resource.FieldGroup:   p.groups.LookupName(st.Gid),
		resource.FieldGroupID: strconv.Itoa(int(st.Gid)),
	}
}

// openRegular opens a regular file for reading. It neither follows a link nor blocks on
// a FIFO or device that has replaced the file.
func openRegular(dir int, name string) (int, unix.Stat_t, error) {
	var st unix.Stat_t
	fd, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC|unix.O_NOCTTY, 0)
	if err != nil {
		return -1, st, err
	}
	if err := unix.Fstat(fd, &st); err != nil {
		unix.Close(fd)
		return -1, st, err
	}
	if st.Mode&unix.S_IFMT != unix.S_IFREG {
		unix.Close(fd)
		return -1, st, fmt.Errorf("%s is not a regular file: %w", name, fs.ErrInvalid)
	}
	return fd, st, nil
}

// hashFile hashes the first size bytes of a regular file, so it ends even if the file
// keeps growing.
func (p *Driver) hashFile(dir int, name string, size int64) (string, error) {
	fd, _, err := openRegular(dir, name)
	if err != nil {
		return "", err
	}
	defer unix.Close(fd)
	return p.hash(fdReader(fd), size)
}

// hash reads up to size bytes, and returns their SHA-256 in the format that declarations use.
func (p *Driver) hash(from io.Reader, size int64) (string, error) {
	sum := sha256.New()
	_, err := io.CopyBuffer(sum, io.LimitReader(from, size), p.buffer)
	return resource.FormatHash([sha256.Size]byte(sum.Sum(p.buffer[:0]))), err
}

// An fdReader reads a file descriptor without the system calls that an os.File adds.
type fdReader int

func (fd fdReader) Read(b []byte) (int, error) {
	for {
		n, err := unix.Read(int(fd), b)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return 0, err
		case n == 0:
			return 0, io.EOF
		default:
			return n, nil
		}
	}
}

// resolvePermissions converts a declared mode, owner and group to numbers. An empty owner or group means root.
func (p *Driver) resolvePermissions(mode, defaultMode, owner, group string) (a safepath.Permissions, err error) {
	if a.Mode, err = resource.ParseMode(cmp.Or(mode, defaultMode)); err != nil {
		return a, err
	}
	if a.UID, err = p.users.LookupID(owner); err != nil {
		return a, err
	}
	if a.GID, err = p.groups.LookupID(group); err != nil {
		return a, fmt.Errorf("group: %w", err)
	}
	return a, nil
}

// tempName returns the name under which a file is prepared next to its destination. The
// name is deterministic, so that leftovers of a crash can be found and removed.
func tempName(name string) string { return siblingName(name, "new") }

// siblingName returns a hidden name for a helper file that the agent keeps next to the named file. A
// long name is replaced with its hash, so that the result stays within the limit of 255 bytes.
func siblingName(name, purpose string) string {
	if len(name) > 200 {
		sum := sha256.Sum256([]byte(name))
		name = hex.EncodeToString(sum[:8])
	}
	return "." + name + ".muster-" + purpose
}

// checkReplaceable returns an error unless a resource of this kind may be written at the path
// full. The argument current describes what is there now, and is nil if nothing is. Something of
// another type may be replaced only if adopt is set and the kind allows it.
func checkReplaceable(kind resource.Kind, full string, adopt bool, current resource.State) error {
	found := current[resource.FieldType]
	if current == nil || found == string(kind) {
		return nil
	}
	if adopt && kind.CanAdopt(found) {
		return nil
	}
	article := "a"
	if kind == resource.KindArchive {
		article = "an"
	}
	return fmt.Errorf("refusing to replace the %s at %s with %s %s; move it away first", found, full, article, kind)
}

// PutFile writes a file atomically. When it replaces a file, it keeps that file's
// extended attributes. If adopt is set, it also replaces a symbolic link. An existing file that is
// declared without contents is changed in place.
func (p *Driver) PutFile(f *resource.File, text string, adopt bool, current resource.State) error {
	a, err := p.resolvePermissions(f.Mode, f.DefaultMode(), f.Owner, f.Group)
	if err != nil {
		return err
	}
	if err := checkReplaceable(resource.KindFile, f.Path, adopt, current); err != nil {
		return err
	}
	dir, name, err := p.openParentToWrite(f.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	if current != nil && !f.HasContent() {
		return p.setAccessInPlace(dir, name, f.Path, a, current)
	}
	file := newFile{Permissions: a, replace: current != nil, write: func(to *os.File) error {
		_, err := to.WriteString(text)
		return err
	}}
	hash := resource.Hash(text)
	if f.URL != "" {
		hash = resource.ChecksumHash(f.SHA256)
		file.write = func(to *os.File) error { return download.Verified(p.ctx, to, f.URL, hash, download.DefaultLimits) }
	}
	if current[resource.FieldContent] == hash && !mayHaveFormerWriter(dir, name, a) {
		// The content is already right, so only the owner and mode need to be set.
		p.syncMetadataLater(f.Path)
		return safepath.WrapErrno("change", f.Path, safepath.SetAccess(dir, name, unix.O_RDONLY, a))
	}
	file.label = func(fd int) error { return inheritAttributes(dir, name, fd) }
	if len(f.Validate) > 0 {
		file.check = func(temp string) error { return p.runValidator(f, temp) }
	}
	return p.writeAtomically(dir, name, f.Path, file)
}

// mayHaveFormerWriter reports whether a file must be replaced to get the wanted permissions. Whoever has it open
// can still write to it after chown or chmod, and would then choose what another account runs or trusts.
func mayHaveFormerWriter(dir int, name string, want safepath.Permissions) bool {
	var st unix.Stat_t
	if unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW) != nil {
		return false // the change of its permissions reports the error
	}
	leavesItsOwner := st.Uid != 0 && int(st.Uid) != want.UID
	othersCouldWrite := st.Mode&0o022 != 0
	isPrivileged := want.Mode&(unix.S_ISUID|unix.S_ISGID) != 0
	return leavesItsOwner || (othersCouldWrite && isPrivileged)
}

// runValidator runs a file's validate command on the temporary copy. The output for a
// secret file is dropped, because validators quote the lines that they reject.
func (p *Driver) runValidator(f *resource.File, temp string) error {
	command := make([]string, len(f.Validate))
	for i, arg := range f.Validate {
		command[i] = strings.ReplaceAll(arg, "%s", temp)
	}
	out, err := tool.RunContext(p.ctx, command, validateTimeout, nil)
	if err == nil {
		return nil
	}
	out = strings.ReplaceAll(out, temp, f.Path)
	if f.Secret {
		out = "(the output for a secret file is not shown)"
	}
	// The error is not wrapped, or the caller would take an errno from starting the command for a
	// failure to write the file.
	cause := tool.WithOutput(err, out)
	return fmt.Errorf("validation with %s failed, so nothing was changed: %v", command[0], cause)
}

// A newFile describes a file for writeAtomically.
type newFile struct {
	safepath.Permissions
	replace bool                    // whether the file may replace something that exists at its path
	write   func(*os.File) error    // writes the content
	label   func(fd int) error      // sets extended attributes
	check   func(temp string) error // optional; can reject the finished temporary file
}

// fill gives a newly created file its content, owner, extended attributes and mode, and syncs it.
func (file newFile) fill(to *os.File, fd int) error {
	if err := file.write(to); err != nil {
		return err
	}
	if err := unix.Fchown(fd, file.UID, file.GID); err != nil {
		return err
	}
	if err := file.label(fd); err != nil {
		return err
	}
	// Set the mode last, because chown clears the setuid bit, and so that the file is private until now.
	if err := unix.Fchmod(fd, file.Mode); err != nil {
		return err
	}
	return unix.Fdatasync(fd)
}

// writeAtomically writes a temporary file in the open directory dir, and renames it to the given name.
// fullPath is the file's absolute path after the rename.
func (p *Driver) writeAtomically(dir int, name, fullPath string, file newFile) error {
	return p.replaceAtomically(dir, name, fullPath, file.replace, func(temp string) error {
		fd, err := unix.Openat(dir, temp, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0o600)
		if err != nil {
			return err
		}
		to := os.NewFile(uintptr(fd), temp)
		fillErr := file.fill(to, fd)
		closeErr := to.Close()
		if err := cmp.Or(fillErr, closeErr); err != nil {
			return err
		}
		if file.check == nil {
			return nil
		}
		return file.check(path.Join(path.Dir(fullPath), temp))
	})
}

// replaceAtomically has the prepare function create a file or link under a temporary name in the open
// directory dir, and renames the result to the given name. fullPath is the absolute path after the
// rename. Unless mayReplace is true, replaceAtomically fails if that path exists.
func (p *Driver) replaceAtomically(dir int, name, fullPath string, mayReplace bool, prepare func(temp string) error) error {
	temp := tempName(name)
	if err := unix.Unlinkat(dir, temp, 0); err != nil && !errors.Is(err, unix.ENOENT) {
		return safepath.WrapErrno("remove", path.Join(path.Dir(fullPath), temp), err)
	}
	var sideEffects []string
	err := prepare(temp)
	if err == nil {
		flags := uint(unix.RENAME_NOREPLACE)
		if mayReplace {
			flags = 0
			sideEffects = describeReplacement(dir, name, temp)
		}
		p.syncNameLater(fullPath) // the parent directory must be synced later
		err = safepath.RenameInDir(dir, temp, name, flags)
	}
	if err != nil {
		_ = unix.Unlinkat(dir, temp, 0)
		return safepath.WrapErrno("write", fullPath, safepath.ExplainWrite(dir, name, err))
	}
	for _, text := range sideEffects {
		p.remarks.Add(fullPath, "%s", text)
	}
	return nil
}

// describeReplacement returns notes for the operator about the side effects of renaming the file
// temp over the file name, both in dir. It reports a change of the file type and a broken hard link.
func describeReplacement(dir int, name, temp string) (sideEffects []string) {
	var old, next unix.Stat_t
	if unix.Fstatat(dir, name, &old, unix.AT_SYMLINK_NOFOLLOW) != nil || unix.Fstatat(dir, temp, &next, unix.AT_SYMLINK_NOFOLLOW) != nil {
		return nil
	}
	switch old.Mode & unix.S_IFMT {
	case next.Mode & unix.S_IFMT:
		// The type stays the same.
	case unix.S_IFLNK:
		target, _ := safepath.ReadLink(dir, name) // fails if the link was removed since the stat above
		sideEffects = append(sideEffects, "it replaced a symbolic link to "+printableName(target))
	default:
		sideEffects = append(sideEffects, "the symbolic link replaced a file")
	}
	if old.Nlink > 1 {
		sideEffects = append(sideEffects, fmt.Sprintf("it was one of %d hard links to a file; the others keep the old content", old.Nlink))
	}
	return sideEffects
}

// PutSymlink creates or replaces a symbolic link atomically. If adopt is set, it also
// replaces a file.
func (p *Driver) PutSymlink(l *resource.Symlink, adopt bool, current resource.State) error {
	if err := checkReplaceable(resource.KindSymlink, l.Path, adopt, current); err != nil {
		return err
	}
	dir, name, err := p.openParentToWrite(l.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	return p.replaceAtomically(dir, name, l.Path, current != nil, func(temp string) error { return unix.Symlinkat(l.Target, dir, temp) })
}

// TakeRemarks returns and clears the notes about side effects of the changes to a path. It adds the
// real path if one of the parent directories is a symbolic link.
func (p *Driver) TakeRemarks(full string) []string {
	all := p.remarks.Take(full)
	if real := safepath.ResolveParents(full); real != full {
		all = append(all, "its real path is "+printableName(real))
	}
	return all
}

// PutDirectory creates a directory, which appears atomically with its owner and mode. If the
// directory exists (the argument current is not nil), it only sets the owner and mode.
func (p *Driver) PutDirectory(d *resource.Directory, current resource.State) error {
	a, err := p.resolvePermissions(d.Mode, "0755", d.Owner, d.Group)
	if err != nil {
		return err
	}
	if err := checkReplaceable(resource.KindDirectory, d.Path, false, current); err != nil {
		return err
	}
	dir, name, err := p.openParentToWrite(d.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	if current != nil {
		p.syncMetadataLater(d.Path)
		return safepath.WrapErrno("change", d.Path, safepath.SetAccess(dir, name, unix.O_RDONLY|unix.O_DIRECTORY, a))
	}
	temp := tempName(name)
	if err := unix.Unlinkat(dir, temp, unix.AT_REMOVEDIR); err != nil && !errors.Is(err, unix.ENOENT) {
		return safepath.WrapErrno("remove", path.Join(path.Dir(d.Path), temp), err)
	}
	if err := unix.Mkdirat(dir, temp, 0o700); err != nil {
		return safepath.WrapErrno("create", d.Path, safepath.ExplainWrite(dir, name, err))
	}
	if err = safepath.SetAccess(dir, temp, unix.O_RDONLY|unix.O_DIRECTORY, a); err == nil {
		p.syncNameLater(d.Path)
		err = safepath.RenameInDir(dir, temp, name, unix.RENAME_NOREPLACE)
	}
	if err != nil {
		_ = unix.Unlinkat(dir, temp, unix.AT_REMOVEDIR)
	}
	return safepath.WrapErrno("create", d.Path, err)
}

// Remove deletes a file, a link or an empty directory, and any temporary file that a
// crash left next to it.
func (p *Driver) Remove(ref resource.Ref) error {
	full := ref.Key()
	dir, name, err := safepath.OpenParent(full)
	if safepath.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	p.RemoveTemporary(ref)
	p.syncNameLater(full)
	err = unix.Unlinkat(dir, name, unlinkFlags(ref))
	switch {
	case safepath.IsNotExist(err):
		return nil
	case errors.Is(err, unix.ENOTEMPTY), errors.Is(err, unix.EEXIST):
		return fmt.Errorf("%s: %w", full, agent.ErrNotEmpty)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%s is a mount point, or in use: %w", full, err)
	}
	return safepath.WrapErrno("remove", full, safepath.ExplainWrite(dir, name, err))
}

// RemoveTemporary deletes the temporary copy that a crash left next to a file, link or directory.
// It leaves an archive's temporary directory alone, because after an interrupted upgrade of the archive,
// the temporary name belongs to the old directory, which may hold files that the agent did not create.
func (p *Driver) RemoveTemporary(ref resource.Ref) {
	if !ref.Kind().IsLeaf() && ref.Kind() != resource.KindDirectory {
		return
	}
	if dir, name, err := safepath.OpenParent(ref.Key()); err == nil {
		_ = unix.Unlinkat(dir, tempName(name), unlinkFlags(ref))
		unix.Close(dir)
	}
}

func unlinkFlags(ref resource.Ref) int {
	if ref.Kind() == resource.KindDirectory {
		return unix.AT_REMOVEDIR
	}
	return 0
}

// openParentToWrite is like safepath.OpenParent, but explains a missing directory. It also refuses
// a path that leads into the agent's state directory through a symbolic link.
func (p *Driver) openParentToWrite(full string) (dir int, name string, err error) {
	if real := safepath.ResolveParents(full); real != full {
		stateDir := path.Dir(safepath.ResolveParents(p.originals))
		if strings.HasPrefix(real, stateDir+"/") {
			return -1, "", fmt.Errorf("its real path, %s, is in the agent's state directory; "+
				"remove this resource from the declaration", real)
		}
	}
	dir, name, err = safepath.OpenParent(full)
	if errors.Is(err, unix.ENOENT) {
		// Name the topmost missing directory, which must be declared first.
		missing := path.Dir(full)
		for {
			if _, err := os.Lstat(path.Dir(missing)); !safepath.IsNotExist(err) {
				break
			}
			missing = path.Dir(missing)
		}
		err = fmt.Errorf("the directory %s does not exist; "+
			"declare it before this resource, as in \"- directory: {path: %s}\"", missing, missing)
	}
	return dir, name, err
}

// printableName quotes a name from the file system if JSON or a terminal would alter it.
func printableName(name string) string {
	isASCIIControl := func(r rune) bool { return r < utf8.RuneSelf && unicode.IsControl(r) }
	if !utf8.ValidString(name) || strings.ContainsFunc(name, isASCIIControl) {
		return strconv.Quote(name)
	}
	return name
}
