package testbed

import (
	"os"
	"slices"
	"testing"
)

// SuiteVariable is the one switch that selects how much the tests do. Its value is one of:
//
//	(empty)    a plain "go test": SQLite only, and small bounds
//	thorough   "make test": also PostgreSQL, the browser and larger bounds
//	extended   "make test-extended": also the features on PostgreSQL, the long browser tests, and the load tests
//	short      also the system tests, each in its short form; CI selects a few with -run
//	PART       one part of "make test-full", with the largest bounds
const SuiteVariable = "MUSTER_SUITE"

func suite() string { return os.Getenv(SuiteVariable) }

// Thorough reports whether to run the costly variants that a plain "go test" leaves out.
// It is always true while benchmarks run.
func Thorough() bool { return suite() != "" || benchmarking() }

// Extended skips t in a plain "go test" and in "make test". The test runs in "make test-extended",
// which CI runs.
func Extended(t testing.TB) {
	t.Helper()
	if !Thorough() || suite() == "thorough" {
		RunsElsewhere(t, "make test-extended")
	}
}

// Full reports whether a part of "make test-full" is running, so that a test may use bounds that
// are too large for CI. A test whose larger bounds take minutes calls Soak instead.
func Full() bool { return !slices.Contains([]string{"", "thorough", "extended", "short"}, suite()) }

// Part declares that t is a system test in the named part of the full suite. It skips t unless
// MUSTER_SUITE is that part's name or "short". Using a new name creates a new part.
// scripts/suite finds the call in the
// source, so the call must be in the test function itself, and the name must be a literal. Part also
// extends the timeout of WaitFor and Poll.
func Part(t *testing.T, name string) {
	t.Helper()
	if suite() != name && suite() != "short" {
		RunsElsewhere(t, "make test-full PART="+name)
	}
	ExtendPatience(systemPatience)
}

// Alone declares that no other part of the suite may run at the same time as t's part, because t needs
// both CPUs or checks how long something takes. Call it after Part, in the test function itself, where
// scripts/suite finds the call.
func Alone(t *testing.T, reason string) {
	t.Helper()
	t.Log("needs the machine for itself: " + reason)
}

// Soak declares that a test has a long form in the named part, and reports whether to run that
// form. As with Part, the call must be in the test function itself, and the name must be a literal.
func Soak(name string) bool { return suite() == name }

// RunsElsewhere skips a test because the given command runs it instead. scripts/suite accepts
// such a skip, but counts any other skipped test as a failure.
func RunsElsewhere(t testing.TB, where string) {
	t.Helper()
	t.Skip("runs elsewhere: " + where)
}
