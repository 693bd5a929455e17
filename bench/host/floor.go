//go:build linux

package main

import (
	"bytes"
	"crypto/sha256"
	"os"
	"path/filepath"
)

// runFloor is the benchmark's baseline: it applies a list of files with the least possible work. It
// stats each path, hashes each file, and writes those that are missing or differ. It has no validation,
// ownership records, report or fsync. listFile names a file in which each line has a path, a tab and the
// desired content.
func runFloor(listFile string) error {
	text, err := os.ReadFile(listFile)
	if err != nil {
		return err
	}
	for line := range bytes.Lines(text) {
		name, want, _ := bytes.Cut(bytes.TrimSuffix(line, []byte("\n")), []byte("\t"))
		path := string(name)
		if len(want) == 0 { // a path without content is a directory
			if _, err := os.Lstat(path); err == nil {
				continue
			}
			if err := os.MkdirAll(path, 0o755); err != nil {
				return err
			}
			continue
		}
		want = bytes.ReplaceAll(want, []byte{0}, []byte("\n")) // the list encodes newlines as NUL
		if _, err := os.Lstat(path); err == nil {
			if have, err := os.ReadFile(path); err == nil && sha256.Sum256(have) == sha256.Sum256(want) {
				continue
			}
		}
		fresh := filepath.Join(filepath.Dir(path), ".new")
		if err := os.WriteFile(fresh, want, 0o644); err != nil {
			return err
		}
		if err := os.Rename(fresh, path); err != nil {
			return err
		}
	}
	// Reading dpkg's database is the least work with which a tool could check the packages.
	_, err = os.ReadFile("/var/lib/dpkg/status")
	return err
}
