package image

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// TestOpenZFSCache runs the build with a script in place of mmdebstrap.
func TestOpenZFSCache(t *testing.T) {
	bin, log := t.TempDir(), new(strings.Builder)
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	b := openZFSBuild{source: deb{version: "2.1.11-1"}, kernel: "6.1.0-9-amd64", arch: runtime.GOARCH, cache: t.TempDir(), logf: func(format string, args ...any) {
		if fmt.Fprintf(log, format+"\n", args...); strings.HasSuffix(log.String(), "OpenZFS: hanging\n") {
			interrupt()
		}
	}}
	writeModule(t, filepath.Join(bin, "good"), "vermagic=6.1.0-9-amd64 SMP")
	writeModule(t, filepath.Join(bin, "other"), "vermagic=6.1.0-10-amd64 SMP")
	build := func(ctx context.Context, module, then string) error {
		script := fmt.Sprintf("#!/bin/sh\ncp %s/%s %s.part/zfs.ko\n%s\n", bin, module, b.dir(), then)
		if err := os.WriteFile(filepath.Join(bin, "mmdebstrap"), []byte(script), 0o755); err != nil {
			t.Fatal(err)
		}
		_, err := b.modules(ctx)
		if left, _ := filepath.Glob(b.dir() + "*/*"); err != nil && len(left) > 0 {
			t.Errorf("after %v, the cache holds %s", err, left)
		}
		return err
	}
	// The child announces itself, because one that starts after the interrupt would miss it.
	if err := build(ctx, "good", "sh -c 'echo step: hanging; exec sleep 600'"); !errors.Is(err, context.Canceled) {
		t.Errorf("interrupted: %v", err)
	}
	if err := build(t.Context(), "good", "echo 'arc.c:1:2: error: no such type'; echo 'E: setup failed'; exit 25"); err == nil || !strings.Contains(err.Error(), "no such type") {
		t.Errorf("failed: %v", err)
	}
	if err := build(t.Context(), "other", ""); err == nil || !strings.Contains(err.Error(), `built for kernel "6.1.0-10-amd64"`) {
		t.Errorf("for another kernel: %v", err)
	}
	if err := build(t.Context(), "good", "yes '  CC [M]  a.o' | head -n 30"); err != nil || !strings.Contains(log.String(), "25 files compiled") {
		t.Errorf("%v\n%s", err, log)
	}
	b.arch = "riscv64" // another machine's entry can be used, although it cannot be compiled
	if err := build(t.Context(), "good", "exit 1"); err != nil {
		t.Errorf("cached: %v", err)
	}
	b.kernel = "6.1.0-9-riscv64"
	if err := build(t.Context(), "good", ""); err == nil || !strings.Contains(err.Error(), "--zfs none") {
		t.Errorf("for another architecture: %v", err)
	}
}
