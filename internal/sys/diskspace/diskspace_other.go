//go:build !linux

package diskspace

import (
	"errors"
	"os"
)

func statfs(string, *os.File) (size, free int64, err error) { return 0, 0, errors.ErrUnsupported }

// Preallocate works only on Linux.
func Preallocate(string, int64) error { return errors.ErrUnsupported }
