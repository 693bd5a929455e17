package muster_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// A system test without a part would run in "make test", or never. scripts/suite itself rejects a
// test with two parts. Its own tests are in internal/testbed/suite.
func TestEverySystemTestHasOnePart(t *testing.T) {
	// With os.Stat, every git command would void this test's cached result.
	if err := exec.Command("test", "-e", ".git").Run(); err != nil {
		t.Skip("scripts/suite needs a git checkout")
	}
	out, err := exec.Command("scripts/suite", "tests").CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	listed := string(out)

	testFunc, systemName := regexp.MustCompile(`(?m)^func (Test\w+)\(t `), regexp.MustCompile(`ForReal|InVM`)
	startsNothing := []string{"TestFirstNodeTutorial", "TestLeakTestCoversEveryKind"}
	for _, file := range testbed.SourceFiles(t, ".") {
		if !strings.HasSuffix(file, "_test.go") {
			continue
		}
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range testFunc.FindAllStringSubmatch(string(source), -1) {
			name := m[1]
			isSystem := systemName.MatchString(name) ||
				strings.HasPrefix(file, "internal/e2e/") && !slices.Contains(startsNothing, name)
			if isSystem && !strings.Contains(listed, " ./"+filepath.Dir(file)+" "+name+"\n") {
				t.Errorf("%s: %s is in no part; begin it with a call of testbed.Part", file, name)
			}
		}
	}

	ci, err := os.ReadFile(".ci/run")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range regexp.MustCompile(`\bTest\w+`).FindAllString(string(ci), -1) {
		if !strings.Contains(listed, " "+name+"\n") {
			t.Errorf(".ci/run selects %s, which is not a system test", name)
		}
	}
}
