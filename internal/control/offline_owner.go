package control

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
)

// keepOwner calls write, which may create files in the state directory dir. If root does that in a
// directory of another user, keepOwner gives the new files to that user, as whom musterd runs.
func keepOwner(dir string, write func() error) error {
	// The directory's owner controls its content, so symbolic links must not lead out of it.
	root, err := os.OpenRoot(dir)
	if err != nil {
		return write() // the directory is yet to be created, or write reports why it is unusable
	}
	defer root.Close()
	info, err := root.Stat(".")
	if err != nil {
		return err
	}
	owner := info.Sys().(*syscall.Stat_t)
	if os.Geteuid() != 0 || owner.Uid == 0 {
		return write()
	}
	earlier := filesOfRoot(root)
	errs := []error{write()}
	for name := range filesOfRoot(root) {
		if earlier[name] {
			continue
		}
		err := root.Lchown(name, int(owner.Uid), int(owner.Gid))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, fmt.Errorf("cannot give a new file to the owner of %s: %w; run the command as that user", dir, err))
		}
	}
	return errors.Join(errs...)
}

// filesOfRoot returns the paths in dir that belong to root. It leaves out files with several hard links,
// which the owner of dir could have made to any file of root.
func filesOfRoot(dir *os.Root) map[string]bool {
	found := map[string]bool{}
	// Errors are ignored, because a running musterd may delete files meanwhile.
	_ = fs.WalkDir(dir.FS(), ".", func(name string, _ fs.DirEntry, _ error) error {
		info, err := dir.Lstat(name)
		if err != nil {
			return nil
		}
		stat := info.Sys().(*syscall.Stat_t)
		hasOneName := info.IsDir() || stat.Nlink == 1
		if stat.Uid == 0 && hasOneName {
			found[name] = true
		}
		return nil
	})
	return found
}
