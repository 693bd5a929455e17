package shipped

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// A stubbedNode runs a shipped script with a PATH that holds only what the test has put there.
type stubbedNode struct {
	t   *testing.T
	dir string
}

// newStubbedNode returns a node that has the machine's own copies of the given programs.
func newStubbedNode(t *testing.T, programs ...string) stubbedNode {
	n := stubbedNode{t, t.TempDir()}
	for _, name := range programs {
		path, err := exec.LookPath(name)
		if err != nil {
			t.Fatal(err)
		}
		n.write(name, "#!/bin/sh\nexec "+path+` "$@"`)
	}
	return n
}

func (n stubbedNode) write(name, text string) {
	if err := os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o755); err != nil {
		n.t.Fatal(err)
	}
}

func (n stubbedNode) read(name string) string {
	text, err := os.ReadFile(filepath.Join(n.dir, name))
	if err != nil {
		n.t.Fatal(err)
	}
	return string(text)
}

// stub adds a program that records its arguments, and then runs body.
func (n stubbedNode) stub(name, body string) {
	n.write(name, "#!/bin/sh\necho "+name+` "$@" >>calls`+"\n"+body)
}

// run runs a script in the node's directory, after replacing pairs of strings in it. It returns the recorded calls,
// followed by the output. The exit status is ignored, because a service's script ends only by failing.
func (n stubbedNode) run(script, command string, replacements ...string) string {
	text, err := os.ReadFile(script)
	if err != nil {
		n.t.Fatal(err)
	}
	n.write("script", strings.NewReplacer(replacements...).Replace(string(text)))
	n.write("calls", "")
	cmd := exec.Command("/bin/sh", "./script", command)
	cmd.Dir, cmd.Env = n.dir, []string{"PATH=" + n.dir}
	out, _ := cmd.CombinedOutput()
	return n.read("calls") + string(out)
}
