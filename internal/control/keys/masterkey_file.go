package keys

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// FormatMasterKeys is the inverse of ReadMasterKeys.
func FormatMasterKeys(keys [][]byte) (text []byte) {
	for _, key := range keys {
		text = fmt.Appendf(text, "%x\n", key)
	}
	return text
}

// CreateMasterKey creates a master key at path, unless there is one.
func CreateMasterKey(path string) error {
	key := make([]byte, masterKeySize)
	rand.Read(key)
	// If several processes create a key at once, the first to hard-link its file
	// into place wins.
	fresh := path + "." + rand.Text()
	defer os.Remove(fresh)
	if err := atomicfile.Replace(fresh, []byte(hex.EncodeToString(key)+"\n"), 0o600); err != nil {
		return err
	}
	if err := os.Link(fresh, path); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// ReadMasterKeys returns the keys in a file, which has one on each line. There is more than one
// only while the master key is being rotated, or just before or after.
func ReadMasterKeys(path string) (keys [][]byte, err error) {
	b, err := textfile.From(os.ReadFile(path))
	if err != nil {
		return nil, err
	}
	for i, line := range strings.Split(strings.TrimSpace(string(b)), "\n") {
		key, ok := parseMasterKey(line)
		if !ok {
			return nil, fmt.Errorf("line %d of %s is not a master key of 64 hex digits; correct it, or restore the file from your backup", i+1, path)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

func parseMasterKey(line string) (key []byte, ok bool) {
	key, err := hex.DecodeString(strings.TrimSpace(line))
	if err != nil {
		return nil, false
	}
	return key, len(key) == masterKeySize
}
