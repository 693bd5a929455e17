// Package controltest is the fixture that the tests of the control plane and its features share.
//
// ForEachEngine gives a test the control plane's services (control.Features) on a new database of
// each engine, SQLite and PostgreSQL. The test calls the services directly, and chooses the current
// time for each call. ForEachServer gives a test a running control plane, with a client for each
// kind of caller. A package that uses either function must call Main.
package controltest

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/testbed"
)

// runChild is the main function of a child process that a test has started. It runs a real control
// plane, and returns the exit code.
func runChild(dir string) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	err := control.Run(ctx, control.Config{
		Dir:    dir,
		Budget: &api.Budget{},
		Store:  os.Getenv("MUSTERD_TEST_STORE"),
		Listen: os.Getenv("MUSTERD_TEST_LISTEN"),
		Log:    slog.New(slog.NewTextHandler(os.Stderr, nil)),
	})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

var alwaysOnBothEngines bool

// MainOnBothEngines is like Main, but runs the tests on PostgreSQL as well as SQLite even under a
// plain "make test". It is for packages that test the database itself.
func MainOnBothEngines(m *testing.M) {
	alwaysOnBothEngines = true
	Main(m)
}

// Main runs the tests of a package that uses this one. Call it from TestMain.
func Main(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	if dir := os.Getenv("MUSTERD_TEST_DIR"); dir != "" {
		os.Exit(runChild(dir)) // a test has started this binary again, to run a control plane
	}
	code := m.Run()
	stopCluster()
	os.Exit(code)
}
