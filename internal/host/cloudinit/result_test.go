package cloudinit

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

func TestResult(t *testing.T) {
	root := t.TempDir()
	if got := Result(root); got != nil {
		t.Fatalf("a system that muster did not install reports %+v", got)
	}
	const clean = `{"v1": {"datasource": "DataSourceNoCloud", "errors": []}}`
	const failed = `{"v1": {"errors": ["('scripts-user', RuntimeError('hunter2'))", "hunter2"]}}`
	const failure = "{failed [module scripts-user ended with an error a stage ended with an error] []}"
	for _, step := range []struct{ file, content, want string }{
		{booterFile, "", "{running [] []}"},
		{"proc/uptime", "1799.52 3000.10\n", "{running [] []}"},
		{"proc/uptime", "1801.52 3000.10\n", "{overdue [] []}"},
		{filepath.Dir(savedFile) + "/status.json", "{}", "{overdue [] []}"},
		{resultFile, failed, failure},
		{resultFile, clean, failure}, // a reboot
		{savedFile, "", "{done [] []}"},
		{logFile, "2026-01-01 10:00:00,1 - jinja_template.py[WARNING]: Ignoring jinja template for /x: hunter2\n" +
			"2026-01-01 10:00:00,2 - schema.py[WARNING]: Invalid cloud-config provided\n", "{done [] []}"},
		{savedFile, "", "{failed [it could not render a Jinja template, and ignored it] []}"},
	} {
		name := filepath.Join(root, step.file)
		os.MkdirAll(filepath.Dir(name), 0o755)
		if err := os.WriteFile(name, []byte(step.content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(*Result(root)); got != step.want {
			t.Errorf("after writing %q to %s: got %s, want %s", step.content, step.file, got, step.want)
		}
	}
}
