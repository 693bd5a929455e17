package rootfs

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/masahiro331/go-ext4-filesystem/ext4"
	"github.com/masahiro331/go-xfs-filesystem/xfs"

	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/ondisk"
)

// A fileSystem reads one volume. Callers pass only absolute paths that exist and contain no symbolic links.
type fileSystem interface {
	// list returns the type of each entry of a directory.
	list(dir string) (map[string]fs.FileMode, error)
	open(name string) (io.Reader, error)
}

// A libraryFS adapts the libraries for ext4 and XFS.
type libraryFS struct{ fs.ReadDirFS }

func (l libraryFS) list(dir string) (map[string]fs.FileMode, error) {
	entries, err := l.ReadDir(dir)
	types := map[string]fs.FileMode{}
	for _, e := range entries {
		types[e.Name()] = e.Type()
	}
	return types, err
}

func (l libraryFS) open(name string) (io.Reader, error) { return l.Open(name[1:]) }

// A subtree is a directory of a file system, such as a btrfs subvolume.
type subtree struct {
	fileSystem
	dir string
}

func (s subtree) list(dir string) (map[string]fs.FileMode, error) {
	return s.fileSystem.list(path.Join(s.dir, dir))
}

func (s subtree) open(name string) (io.Reader, error) {
	return s.fileSystem.open(path.Join(s.dir, name))
}

// openVolume returns a volume's file system as it would be mounted with these options.
func openVolume(v ondisk.Volume, options []string) (fileSystem, error) {
	switch v.Kind {
	case "ext2", "ext3", "ext4":
		f, err := ext4.NewFS(*v.Data, nil)
		if err != nil {
			return nil, err
		}
		const metaGroups, inlineData = 0x10, 0x8000 // the library would misread these without an error
		if f.GetSuperBlock().FeatureIncompat&(metaGroups|inlineData) != 0 {
			return nil, errors.New("muster cannot read ext4 with meta_bg or inline_data")
		}
		return libraryFS{f}, nil
	case "xfs":
		f, err := xfs.NewFS(*io.NewSectionReader(smallExtentCounts{v.Data}, 0, v.Data.Size()), nil)
		return libraryFS{f}, err
	case "btrfs":
		for _, option := range options {
			if name, ok := strings.CutPrefix(option, "subvol="); ok {
				top, err := openBtrfs(v.Data, false)
				return subtree{top, path.Join("/", name)}, err
			}
		}
		return openBtrfs(v.Data, true)
	case "":
		return nil, errors.New("muster does not know its format")
	}
	return nil, fmt.Errorf("muster cannot read %s", v.Kind)
}

// smallExtentCounts works around the XFS library's lack of the feature nrext64, the default since 2023. That
// feature moves an inode's count of extents to another field, so the library would take every file for empty.
// ReadAt copies the count back to its old field. It recognizes an inode only at the start of a read, which
// is how the library reads inodes.
type smallExtentCounts struct{ io.ReaderAt }

func (r smallExtentCounts) ReadAt(p []byte, offset int64) (int, error) {
	const version, largeCount, smallCount, flags = 4, 24, 76, 127 // offsets in an inode
	const nrext64Flag = 0x10
	n, err := r.ReaderAt.ReadAt(p, offset)
	isInode := n > flags && string(p[:2]) == "IN" && p[version] == 3
	if isInode && p[flags]&nrext64Flag != 0 {
		copy(p[smallCount:], p[largeCount+4:largeCount+8])
	}
	return n, err
}

// A tree is a root file system together with the file systems that its fstab mounts.
type tree struct {
	mounted map[string]func() (fileSystem, error) // by mount point
	listed  map[string]map[string]fs.FileMode
}

func newTree(root fileSystem) *tree {
	return &tree{
		mounted: map[string]func() (fileSystem, error){"/": func() (fileSystem, error) { return root, nil }},
		listed:  map[string]map[string]fs.FileMode{},
	}
}

// mount adds the mounts of an fstab. If a mount's source is not among the volumes, reads below it fail.
func (t *tree) mount(mounts []installcheck.Mount, volumes []ondisk.Volume) {
	clear(t.listed)
	for _, m := range mounts {
		if m.Path == "/" || m.Source == m.Path || slices.Contains(m.Options, "noauto") {
			continue
		}
		t.mounted[m.Path] = func() (fileSystem, error) {
			i := slices.IndexFunc(volumes, func(v ondisk.Volume) bool { return isSource(v, m.Source) })
			if i < 0 {
				return nil, fmt.Errorf("the volume for %s was not found", m.Path)
			}
			return openVolume(volumes[i], m.Options)
		}
	}
}

// isSource reports whether source, the first field of an fstab entry, names the volume.
func isSource(v ondisk.Volume, source string) bool {
	// In /dev/mapper, a hyphen separates the group from the volume, and hyphens within either are doubled.
	group, name, _ := strings.Cut(strings.ReplaceAll(v.Logical, "-", "--"), "/")
	return slices.Contains([]string{
		"UUID=" + v.GUID, "/dev/disk/by-uuid/" + v.GUID, "LABEL=" + v.Name, "/dev/disk/by-label/" + v.Name,
		"PARTUUID=" + v.Partition, "/dev/" + v.Logical, "/dev/mapper/" + group + "-" + name,
	}, strings.ReplaceAll(source, `"`, ""))
}

// locate returns the file system that holds a file, and its path there.
func (t *tree) locate(name string) (fileSystem, string, error) {
	point := name
	for t.mounted[point] == nil {
		point = path.Dir(point)
	}
	f, err := t.mounted[point]()
	return f, path.Join("/", strings.TrimPrefix(name, point)), err
}

var errLink = errors.New("it is a symbolic link")

// check returns nil if the file exists and has the wanted type. It returns errLink if the path has a symbolic
// link, and fs.ErrNotExist if the file is missing or of another type.
func (t *tree) check(name string, want fs.FileMode) error {
	if name == "/" {
		return nil
	}
	entries, err := t.list(path.Dir(name))
	if err != nil {
		return err
	}
	kind, exists := entries[path.Base(name)]
	switch {
	case kind == fs.ModeSymlink:
		return errLink
	case !exists || kind != want:
		return fs.ErrNotExist
	}
	return nil
}

func (t *tree) list(dir string) (map[string]fs.FileMode, error) {
	if entries, ok := t.listed[dir]; ok {
		return entries, nil
	}
	if err := t.check(dir, fs.ModeDir); err != nil {
		return nil, err
	}
	f, inner, err := t.locate(dir)
	if err != nil {
		return nil, err
	}
	entries, err := f.list(inner)
	if err != nil {
		// The directory is known to exist, so do not wrap the error, which could match fs.ErrNotExist.
		return nil, fmt.Errorf("%v", err)
	}
	// Drop the names that would lead out of this directory, or back into it.
	for name := range entries {
		if slices.Contains([]string{"", ".", ".."}, name) || strings.Contains(name, "/") {
			delete(entries, name)
		}
	}
	t.listed[dir] = entries
	return entries, nil
}

// has reports whether a file, directory or symbolic link exists at this path.
func (t *tree) has(name string) bool {
	entries, _ := t.list(path.Dir(name))
	_, exists := entries[path.Base(name)]
	return exists
}

func (t *tree) open(name string) (io.Reader, error) {
	if err := t.check(name, 0); err != nil { // type 0 is a regular file
		return nil, err
	}
	f, inner, err := t.locate(name)
	if err != nil {
		return nil, err
	}
	return f.open(inner)
}

func (t *tree) read(name string) (string, error) {
	const limit = 8 << 20
	r, err := t.open(name)
	if err != nil {
		return "", err
	}
	b, err := io.ReadAll(io.LimitReader(r, limit+1))
	if len(b) > limit {
		return "", fmt.Errorf("it has over %d MiB", limit>>20)
	}
	return string(b), err
}

// findRoot returns the only root file system among the volumes. A file system with /etc/fstab or
// /etc/os-release is certainly one. A file system that merely has /etc counts only if there is no certain
// root, and every volume could be read.
func findRoot(volumes []ondisk.Volume) (*tree, error) {
	var certain, possible []*tree
	var failure error
	for _, v := range volumes {
		if v.Logical == "" && slices.Contains([]string{"", "fat", "swap", "lvm"}, v.Kind) {
			continue
		}
		t, err := rootOn(v)
		switch {
		case err != nil && v.Kind != "swap":
			failure = cmp.Or(failure, fmt.Errorf("its volume %s cannot be read: %w",
				cmp.Or(v.Logical, v.Name, v.GUID, v.Kind), err))
		case t == nil:
		case t.has("/ostree") || t.has("/nix"):
			return nil, errors.New("muster cannot read the layouts of OSTree and NixOS")
		case t.has("/etc/fstab") || t.has("/etc/os-release"):
			certain = append(certain, t)
		default:
			possible = append(possible, t)
		}
	}
	if len(certain) == 0 && failure == nil {
		certain = possible
	}
	switch len(certain) {
	case 0:
		return nil, cmp.Or(failure, errors.New("it has no root file system that muster can read"))
	case 1:
		return certain[0], nil
	}
	return nil, errors.New("it has several root file systems")
}

// rootOn returns the root file system on a volume, or nil.
func rootOn(v ondisk.Volume) (*tree, error) {
	f, err := openVolume(v, nil)
	if err != nil {
		return nil, err
	}
	t := newTree(f)
	entries, err := t.list("/")
	if err != nil {
		return t, err
	}
	if t.has("/etc") || t.has("/ostree") {
		return t, nil
	}
	for _, name := range []string{"root", "@", "@rootfs"} { // the subvolumes of Fedora, Ubuntu and Debian
		if v.Kind == "btrfs" && entries[name].IsDir() {
			if t := newTree(subtree{f, "/" + name}); t.has("/etc") {
				return t, nil
			}
		}
	}
	return nil, nil
}
