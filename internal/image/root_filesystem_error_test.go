package image

import (
	"errors"
	"syscall"
	"testing"
)

func TestMmdebstrapErrorNamesLackOfSpace(t *testing.T) {
	const stderr = "tar: ./usr/bin/perl: Cannot write: No space left on device\nE: tar --extract failed: 512\n"
	if err := mmdebstrapError(stderr, errors.New("exit status 25")); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v", err)
	}
}
