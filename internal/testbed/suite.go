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
//	extended   "make test-extended": also the features on PostgreSQL, the long tests in the browser, and those under load
//	short      also the system tests, each in its short form; CI selects a few with -run
//	PART       one part of "make test-full", with the largest bounds
const SuiteVariable = "MUSTER_SUITE"

func suite() string { return os.Getenv(SuiteVariable) }

// Thorough reports whether to run the costly variants that a plain "go test" leaves out.
// Benchmarks imply it.
func Thorough() bool { return suite() != "" || benchmarking() }

// Extended skips a test that "make test" leaves to "make test-extended", and so to CI.
func Extended(t testing.TB) {
	t.Helper()
	if !Thorough() || suite() == "thorough" {
		RunsElsewhere(t, "make test-extended")
	}
}

// Full reports whether a part of "make test-full" is running, so that a test may use bounds that
// are too large for CI. A test that then takes minutes calls Soak instead.
func Full() bool { return !slices.Contains([]string{"", "thorough", "extended", "short"}, suite()) }

// Part declares that t is a system test, and skips it unless the named part is running. A new name
// makes a new part. scripts/suite finds the call in the source, so it must be in the test function
// itself, and the name must be a literal. From then on, WaitFor and Poll have more patience.
func Part(t *testing.T, name string) {
	t.Helper()
	if suite() != name && suite() != "short" {
		RunsElsewhere(t, "make test-full PART="+name)
	}
	ExtendPatience(systemPatience)
}

// Alone declares that no other part may run beside the part of t, because t needs both CPUs or limits
// how long something takes. Call it after Part, in the test function itself, where scripts/suite finds it.
func Alone(t *testing.T, reason string) {
	t.Helper()
	t.Log("needs the machine for itself: " + reason)
}

// Soak declares that a test has a long form in the named part, and reports whether to run that
// form. The call follows the rules of Part.
func Soak(name string) bool { return suite() == name }

// RunsElsewhere skips a test that something else runs. Any other skip fails a part.
func RunsElsewhere(t testing.TB, where string) {
	t.Helper()
	t.Skip("runs elsewhere: " + where)
}
