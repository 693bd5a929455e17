package testbed

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
)

// A Page is a Markdown file of the repository.
type Page struct {
	Path string // relative to the repository root, with forward slashes
	Text string
}

// Pages returns the Markdown files in the repository's root directory, under docs and in examples.
func Pages(t testing.TB, root string) []Page {
	t.Helper()
	files := os.DirFS(root)
	var pages []Page
	err := fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && name != "." && name != "docs" && name != "examples" && !strings.HasPrefix(name, "docs/") {
			return fs.SkipDir
		}
		if path.Ext(name) != ".md" {
			return nil
		}
		text, err := fs.ReadFile(files, name)
		pages = append(pages, Page{name, string(text)})
		return err
	})
	if err != nil || len(pages) == 0 {
		t.Fatalf("found %d pages in %s: %v", len(pages), root, err)
	}
	return pages
}

var fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w*)\n(.*?)^ *```$")

// Blocks returns the page's fenced code blocks in a language, such as "yaml", without
// the indentation of their fences.
func (p Page) Blocks(language string) []string {
	var blocks []string
	for _, m := range fencedBlock.FindAllStringSubmatch(p.Text, -1) {
		if m[2] == language {
			blocks = append(blocks, strings.ReplaceAll("\n"+m[3], "\n"+m[1], "\n")[1:])
		}
	}
	return blocks
}

// Prose returns the page without its fenced code blocks.
func (p Page) Prose() string { return fencedBlock.ReplaceAllString(p.Text, "") }
