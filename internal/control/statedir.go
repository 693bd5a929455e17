package control

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
)

// loadMasterKey loads or creates the key that encrypts recoverable secrets in the
// database. Losing it loses the keys that sign access tickets, and pending claim codes.
func loadMasterKey(path string) ([]byte, error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		key := make([]byte, 32)
		if _, err := rand.Read(key); err != nil {
			return nil, err
		}
		// If several processes create a key at once, the first to hard-link its file
		// into place wins.
		fresh := path + "." + rand.Text()
		defer os.Remove(fresh)
		if err := atomicfile.Replace(fresh, []byte(hex.EncodeToString(key)+"\n"), 0o600); err != nil {
			return nil, err
		}
		if err := os.Link(fresh, path); err != nil && !errors.Is(err, fs.ErrExist) {
			return nil, err
		}
		if err := atomicfile.SyncDir(filepath.Dir(path)); err != nil {
			return nil, err
		}
		b, err = os.ReadFile(path)
	}
	if err != nil {
		return nil, err
	}
	key, err := hex.DecodeString(strings.TrimSpace(string(b)))
	if err != nil || len(key) != 32 {
		return nil, fmt.Errorf("%s does not contain a master key of 64 hex digits; restore it from your backup", path)
	}
	return key, nil
}

// minFreeBytes is the free space that the state directory needs for the control plane
// to be ready.
const minFreeBytes = 1 << 20

// checkFreeSpace returns an error if dir's file system is nearly full.
func checkFreeSpace(dir string) error {
	var st syscall.Statfs_t
	if err := syscall.Statfs(dir, &st); err != nil {
		return api.Problemf(api.CodeUnavailable, "cannot check the state directory: %v", err)
	}
	if free := uint64(st.Bavail) * uint64(st.Bsize); free < minFreeBytes {
		return api.Problemf(api.CodeUnavailable, "the disk that holds the state directory is full: %d KiB free", free>>10)
	}
	return nil
}

// DefaultDir returns the default state directory: /var/lib/musterd for root, and a
// directory under the home directory for other users.
func DefaultDir() string {
	if os.Geteuid() == 0 {
		return "/var/lib/musterd"
	}
	home, err := os.UserHomeDir()
	if err != nil {
		return "musterd"
	}
	return filepath.Join(home, ".local", "share", "musterd")
}
