package credential

import (
	"os"
	"path/filepath"
	"sync"
	"time"

	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/sys/atomicfile"
)

// A Checkpoint keeps the newest checkpoint, a signed position in the control plane's audit log, that
// an agent or booter has received. Sending it back lets the control plane notice that its database
// has lost entries, as after a restore. A Checkpoint is safe for concurrent use. The zero value has no
// file, and keeps the checkpoint only in memory.
type Checkpoint struct {
	path string

	mu            sync.Mutex
	signed, saved string // the newest checkpoint, and the checkpoint in the file
	savedAt       time.Time
}

// LoadCheckpoint returns the checkpoint kept in dir. It is empty if the file is missing or
// damaged.
func LoadCheckpoint(dir string) *Checkpoint {
	c := &Checkpoint{path: filepath.Join(dir, "checkpoint")}
	if text, err := os.ReadFile(c.path); err == nil && isCheckpoint(string(text)) {
		c.signed, c.saved = string(text), string(text)
	}
	return c
}

// isCheckpoint reports whether a string has the form of a checkpoint. It does not verify the signature.
func isCheckpoint(signed string) bool {
	_, err := checkpoint.Parse(signed)
	return err == nil && len(signed) <= checkpoint.MaxSize
}

// Get returns the checkpoint, or "".
func (c *Checkpoint) Get() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.signed
}

// Set replaces the checkpoint, and saves it if the last save is at least maxAge ago. It ignores
// anything that is not a checkpoint, such as the empty string.
func (c *Checkpoint) Set(signed string, maxAge time.Duration) error {
	if !isCheckpoint(signed) {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.signed = signed
	if time.Since(c.savedAt) < maxAge {
		return nil
	}
	return c.save()
}

// Save saves a checkpoint that Set has kept only in memory.
func (c *Checkpoint) Save() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.save()
}

// save writes the checkpoint to its file if it has changed. The caller holds c.mu.
func (c *Checkpoint) save() error {
	if c.signed == c.saved || c.path == "" {
		return nil
	}
	c.savedAt = time.Now()
	if err := atomicfile.Replace(c.path, []byte(c.signed), 0o600); err != nil {
		return err
	}
	c.saved = c.signed
	return nil
}
