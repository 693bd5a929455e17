package muster_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// A short ID can match several objects, so a command that contains one may fail.
func TestSuggestedCommandsHaveWholeIDs(t *testing.T) {
	command := `(muster [a-z -]+ (%s|" *\+)|"(node|recovery|placement|disk|explain) [a-z-]+ " *\+|Hint\()`
	shortened := regexp.MustCompile(command + `.*ShortID\(.*`)
	for _, dir := range []string{"api", "internal"} {
		if err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			for line := range strings.Lines(string(text)) {
				if strings.Contains(line, "ShortID(") && shortened.MatchString(line) {
					t.Errorf("%s: %s", path, line)
				}
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
	}
}
