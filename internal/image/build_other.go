//go:build !linux

package image

import (
	"context"
	"errors"
	"os/exec"
)

// Other systems can read and import images. Build stops at lockCache, its first step.

func lockCache(context.Context, string, func(string, ...any)) (unlock func(), err error) {
	return nil, errors.New("building an image needs Linux")
}

func syncFileSystems()        {}
func cancelAsGroup(*exec.Cmd) {}
