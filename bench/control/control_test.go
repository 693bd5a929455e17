//go:build linux

package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// TestMain runs the operator subprocess if operatorEnv is set.
func TestMain(m *testing.M) {
	if os.Getenv(operatorEnv) != "" {
		exitWith(runOperator())
	}
	os.Exit(m.Run())
}

// A small fleet completes all phases and passes the final verification, and every
// list of another can be measured.
func TestSmallFleet(t *testing.T) {
	program := filepath.Join(t.TempDir(), "musterd")
	if out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", program, "muster.internal/cmd/musterd").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if err := run(t.Context(), settings{hosts: 5, program: program}); err != nil {
		t.Fatal(err)
	}
	if err := compareReads(t.Context(), settings{hosts: 2, program: program, samples: 1, offline: true}); err != nil {
		t.Fatal(err)
	}
}
