package host

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// The agent runs as root on every machine, so it must stay small and link no control
// plane code.
func TestStaysSmall(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("it builds the program")
	}
	if _, err := exec.LookPath("go"); err != nil {
		t.Skip("there is no go command to build with")
	}
	testbed.DependOnProgram(t, "muster-host")
	out, err := exec.Command("go", "list", "-deps", "../../cmd/muster-host").Output()
	if err != nil {
		t.Fatal(err)
	}
	for dep := range strings.FieldsSeq(string(out)) {
		for _, no := range []string{"database/sql", "html/template", "text/template", "net/http/pprof", "muster.internal/internal/control/store", "muster.internal/internal/control", "muster.internal/internal/control/httpapi", "muster.internal/internal/booter"} {
			if dep == no {
				t.Errorf("it links %s", dep)
			}
		}
	}
	file := filepath.Join(t.TempDir(), "muster-host")
	cmd := exec.Command("go", "build", "-trimpath", "-ldflags", "-s -w", "-o", file, "../../cmd/muster-host")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	st, _ := os.Stat(file)
	t.Logf("%.2f MB", float64(st.Size())/1e6)
	if st.Size() > 20<<20 {
		t.Errorf("the binary has %d bytes; check for new dependencies", st.Size())
	}
}
