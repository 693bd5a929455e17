package muster_test

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A system test without a part would run in "make test", or never. scripts/suite itself rejects a
// test with two parts.
func TestEverySystemTestHasOnePart(t *testing.T) {
	if _, err := os.Stat(".git"); err != nil {
		t.Skip("scripts/suite needs a git checkout")
	}
	out, err := exec.Command("scripts/suite", "tests").CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	listed := string(out)

	testFunc, systemName := regexp.MustCompile(`(?m)^func (Test\w+)\(t `), regexp.MustCompile(`ForReal|InVM`)
	startsNothing := []string{"TestFirstNodeTutorial", "TestLeakTestCoversEveryKind"}
	err = filepath.WalkDir(".", func(file string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(file, "_test.go") {
			return err
		}
		source, err := os.ReadFile(file)
		for _, m := range testFunc.FindAllStringSubmatch(string(source), -1) {
			name := m[1]
			isSystem := systemName.MatchString(name) ||
				strings.HasPrefix(file, "internal/e2e/") && !slices.Contains(startsNothing, name)
			if isSystem && !strings.Contains(listed, " ./"+filepath.Dir(file)+" "+name+"\n") {
				t.Errorf("%s: %s is in no part; begin it with a call of testbed.Part", file, name)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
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

// A suiteRepo is a repository with scripts/suite, one test in the soak "soak-a", and stand-ins for
// the commands that the script runs. Its go command prints the file that output writes.
type suiteRepo struct {
	*testing.T
	dir, stubs string
}

// The calls are split so that the script does not find them in this file.
const (
	soakCall = "testbed." + `Soak("soak-a")`
	testPass = "=== RUN   TestA\n--- PASS: TestA (0.00s)\n"
)

func newSuiteRepo(t *testing.T) suiteRepo {
	t.Parallel()
	r := suiteRepo{t, t.TempDir(), t.TempDir()}
	script, err := os.ReadFile("scripts/suite")
	if err != nil {
		t.Fatal(err)
	}
	r.write(r.dir+"/scripts/suite", string(script))
	r.write(r.dir+"/p/a_test.go", "func TestA(t *testing.T) {\n\t"+soakCall+"\n}\nfunc FuzzA(f *testing.F) {}\n")
	r.write(r.stubs+"/go", "#!/bin/sh\necho \"$MUSTER_SUITE: go $*\"\ncat "+r.stubs+"/output\n! grep -q ^FAIL "+r.stubs+"/output\n")
	for _, file := range []string{r.dir + "/scripts/race", r.dir + "/scripts/fuzz", r.stubs + "/make"} {
		r.write(file, "#!/bin/sh\necho ok\nexec go\n")
	}
	r.write(r.dir+"/scripts/packages", "#!/bin/sh\n")
	r.write(r.stubs+"/id", "#!/bin/sh\necho 0\n")
	r.output(testPass)
	r.expect(true, "git init -q && git add . && git commit -qm first")
	return r
}

func (r suiteRepo) write(file, text string) {
	r.Helper()
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		r.Fatal(err)
	}
	// Another process writes it, because a file that this one holds open during a fork cannot be run.
	install := exec.Command("sh", "-c", `cat >"$0" && chmod +x "$0"`, file)
	install.Stdin = strings.NewReader(text)
	if out, err := install.CombinedOutput(); err != nil {
		r.Fatalf("%v: %s", err, out)
	}
}

func (r suiteRepo) output(text string) { r.write(r.stubs+"/output", text) }

func (r suiteRepo) expect(succeeds bool, command string, patterns ...string) {
	r.Helper()
	c := exec.Command("sh", "-c", command)
	c.Dir = r.dir
	c.Env = []string{"PATH=" + r.stubs + ":" + os.Getenv("PATH"), "HOME=" + r.stubs,
		"GIT_AUTHOR_NAME=a", "GIT_COMMITTER_NAME=a", "EMAIL=a@example.com"}
	out, err := c.CombinedOutput()
	if succeeds != (err == nil) {
		r.Errorf("%s: %v\n%s", command, err, out)
	}
	for _, p := range patterns {
		if !regexp.MustCompile(p).Match(out) {
			r.Errorf("%s printed no %s:\n%s", command, p, out)
		}
	}
}

func TestSuiteJudgesAPart(t *testing.T) {
	r := newSuiteRepo(t)
	skip := func(reason string) string {
		return "=== RUN   TestA\n    === RUN   TestA/b\n    a_test.go:1: " + reason + "\n--- PASS: TestA (0.00s)\n    --- SKIP: TestA/b (0.00s)\n"
	}
	for _, c := range []struct {
		output string
		passes bool
		want   string
	}{
		{testPass, true, `soak-a: go test .* \./p -run \^\(TestA\)\$\n`},
		{skip("runs elsewhere: on Mars"), true, "soak-a passed"},
		{skip("needs qemu"), false, `TestA/b was skipped:\n.*needs qemu`},
		{"=== RUN   TestA\n    a_test.go:1: broken\n--- FAIL: TestA (0.00s)\nFAIL\n", false, `TestA failed:\n.*broken`},
		{testPass + "FAIL other [build failed]\n", false, "soak-a failed"},
		{"ok [no tests to run]\n", false, "no test passed"},
		{strings.ReplaceAll(testPass, "TestA", "TestB"), false, "TestA did not pass"},
	} {
		r.output(c.output)
		r.expect(c.passes, "scripts/suite run 'soak-*'", c.want)
	}
	r.expect(false, "scripts/suite run absent", "no part matches absent")
	r.expect(false, "scripts/suite short TestA TestRenamed", "TestRenamed is not a system test")
	r.expect(false, "scripts/suite short TestA", "TestA did not pass")
	r.output(testPass)
	r.expect(true, "scripts/suite short TestA", "short: go test")
	r.expect(true, "scripts/suite test A/b", `soak-a: go test .* -run \^\(TestA\)\$/b\n`)
}

func TestSuiteResumes(t *testing.T) {
	r := newSuiteRepo(t)
	r.expect(true, "scripts/suite run soak-a check")
	r.expect(true, "scripts/suite list", `soak-a +passed +[0-9a-f]{12} `, `go-1 +-\n`)
	r.output("FAIL\n")
	r.expect(false, "scripts/suite resume", `^2 of \d+ parts have passed`, `failed: go-1 .* fuzz-\d\n$`)
	r.output(testPass)
	r.expect(true, "scripts/suite resume", `^2 of`)
	r.expect(true, "scripts/suite resume", `^\d\d of \d\d parts have passed on \w+\n$`)

	r.write(r.dir+"/new", "")
	r.expect(true, "scripts/suite run soak-a", `passed on \w+-dirty`)
	r.expect(true, "scripts/suite resume", `^0 of`)
	r.expect(true, "git add . && git commit -qm second && scripts/suite resume", `^0 of`)
}

func TestSuiteRejectsUnclearParts(t *testing.T) {
	r := newSuiteRepo(t)
	for source, want := range map[string]string{
		"func helper() {\n\t" + soakCall + "\n}\n":                               "b_test.go:2: name the part",
		"func TestB(t *testing.T) {\n\ttestbed." + "Part(t, name)\n}\n":          "b_test.go:2: name the part",
		"func TestB() {\n\t" + soakCall + "\n\ttestbed." + `Part(t, "b")` + "\n": "TestB is already in part soak-a",
	} {
		r.write(r.dir+"/p/b_test.go", source)
		r.expect(false, "scripts/suite list", want)
	}
}
