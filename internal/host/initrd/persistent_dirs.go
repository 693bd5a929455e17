package initrd

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"muster.internal/internal/sys/atomicfile"
)

const (
	// dataName is the directory in the pool's zones/var that is mounted at /var/lib, whichever image's
	// root file system the node boots into.
	dataName = "lib"
	// lastRootName is the file in zones/var that names the root file system that was booted last.
	lastRootName = "last-root"
	// rootIDFile holds a value that changes whenever the node boots another root file system.
	rootIDFile = "etc/muster-root-id"
)

// persistentDirs lists the directories of zones/var that are shared by the root file
// systems of all images, and where each is mounted. See MountData for /var/lib.
var persistentDirs = []struct {
	name, at string
	mode     os.FileMode
}{
	{"muster-host", "var/lib/muster-host", 0o700},
	{"journal", "var/log/journal", 0o755},
	{"ssh", "etc/ssh/keys", 0o700},
	{"home", "home", 0o755},
	{"srv", "srv", 0o755},
}

// imageState lists the directories of /var/lib that describe the software installed in
// one root file system. Each root file system keeps its own, unlike the rest of /var/lib.
var imageState = []string{"apt", "dkms", "dpkg", "initramfs-tools", "pam", "sgml-base", "systemd", "ucf", "xml-core"}

// RootID returns a value that changes whenever the node changes to another root file
// system. It is empty on a machine that does not boot from an image. The argument root is
// normally "/".
func RootID(root string) string {
	b, _ := os.ReadFile(filepath.Join(root, "/", rootIDFile))
	return strings.TrimSpace(string(b))
}

// previousRoot mounts the root file system that the node last booted into, and returns its
// directory. It returns "" if there is none.
func (r *Roots) previousRoot() (string, error) {
	names, err := r.Pool.RootNames()
	if err != nil {
		return "", err
	}
	last, err := os.ReadFile(filepath.Join(r.VarDir, lastRootName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	if name := strings.TrimSpace(string(last)); slices.Contains(names, name) {
		return r.Pool.EnsureRoot(name)
	}
	return "", nil
}

// prepareData prepares the /var/lib that all root file systems share for booting the one in dir, and
// records that one as the last booted. The argument previous is the result of previousRoot; if it
// differs from dir, a new value is written to rootIDFile. The call can safely be repeated after a
// power loss.
func (r *Roots) prepareData(dir, previous string) error {
	data := filepath.Join(r.VarDir, dataName)
	if err := os.MkdirAll(data, 0o755); err != nil {
		return fmt.Errorf("creating the shared /var/lib: %w", err)
	}
	if err := seedData(filepath.Join(dir, "var/lib"), data); err != nil {
		return fmt.Errorf("copying the image's /var/lib to the pool: %w", err)
	}
	idFile := filepath.Join(dir, rootIDFile)
	_, err := os.Stat(idFile)
	hasID := err == nil
	if !hasID || previous != dir {
		if err := atomicfile.Replace(idFile, []byte(rand.Text()+"\n"), 0o444); err != nil {
			return err
		}
	}
	return atomicfile.Ensure(filepath.Join(r.VarDir, lastRootName), filepath.Base(dir)+"\n", 0o644)
}

// seedData copies the entries of an image's /var/lib (the argument image) to the /var/lib on the pool
// (the argument data). It skips the entries in imageState, and those that the pool already has.
func seedData(image, data string) error {
	entries, err := os.ReadDir(image)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	partial := filepath.Join(data, ".muster-partial")
	for _, e := range entries {
		to := filepath.Join(data, e.Name())
		if slices.Contains(imageState, e.Name()) {
			continue
		}
		if _, err := os.Lstat(to); err == nil {
			continue
		}
		// Copy under a temporary name, so that a power loss cannot leave an incomplete entry.
		if err := os.RemoveAll(partial); err != nil {
			return err
		}
		if err := copyOwnedTree(filepath.Join(image, e.Name()), partial); err != nil {
			return err
		}
		unix.Sync()
		// There is nothing to rename for a socket or a device, which copyOwnedTree skips.
		if err := os.Rename(partial, to); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// copyOwnedTree copies directories, regular files and symbolic links, with their owners
// and modes.
func copyOwnedTree(from, to string) error {
	return filepath.WalkDir(from, func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		dst := to + strings.TrimPrefix(path, from)
		owner := info.Sys().(*syscall.Stat_t)
		switch e.Type() {
		case fs.ModeDir:
			err = os.Mkdir(dst, 0o700)
		case 0: // a regular file
			err = copyContents(path, dst)
		case fs.ModeSymlink:
			target, err := os.Readlink(path)
			if err != nil {
				return err
			}
			return errors.Join(os.Symlink(target, dst), os.Lchown(dst, int(owner.Uid), int(owner.Gid)))
		default:
			return nil
		}
		if err != nil {
			return err
		}
		return errors.Join(os.Chown(dst, int(owner.Uid), int(owner.Gid)), os.Chmod(dst, info.Mode()))
	})
}

func copyContents(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}

// MountData mounts the pool's shared /var/lib at ROOT/var/lib, where ROOT is the argument root. On top
// of that, it mounts the directories listed in imageState from the image's root file system in dir.
func (r *Roots) MountData(dir, root string) error {
	lib := filepath.Join(root, "var/lib")
	if err := bindMount(filepath.Join(r.VarDir, dataName), lib, 0o755); err != nil {
		return err
	}
	for _, name := range imageState {
		if err := bindMount(filepath.Join(dir, "var/lib", name), filepath.Join(lib, name), 0o755); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}
