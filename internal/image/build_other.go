//go:build !linux

package image

import (
	"context"
	"errors"
	"os/exec"
)

// On systems other than Linux, images can be read and imported, but not built: Build fails at its first
// step, lockCache.

func lockCache(context.Context, string, func(string, ...any)) (unlock func(), err error) {
	return nil, errors.New("building an image needs Linux")
}

func syncFileSystems()        {}
func cancelAsGroup(*exec.Cmd) {}
