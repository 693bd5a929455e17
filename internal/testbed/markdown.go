package testbed

import (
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
	var pages []Page
	for _, top := range listRoot(t, root) {
		if top != "docs" && top != "examples" && path.Ext(top) != ".md" {
			continue
		}
		for _, name := range filesBelow(t, root, top) {
			if path.Ext(name) != ".md" {
				continue
			}
			text, err := os.ReadFile(path.Join(root, name))
			if err != nil {
				t.Fatal(err)
			}
			pages = append(pages, Page{name, string(text)})
		}
	}
	if len(pages) == 0 {
		t.Fatalf("found no pages in %s", root)
	}
	return pages
}

var fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w*)\n(.*?)^ *```$")

// Blocks returns the page's fenced code blocks in a language, such as "yaml", without
// the indentation of their fences.
func (p Page) Blocks(language string) []string {
	var blocks []string
	for _, m := range fencedBlock.FindAllStringSubmatch(p.Text, -1) {
		indent, blockLanguage, body := m[1], m[2], m[3]
		if blockLanguage == language {
			// The added newline lets the replacement also remove the first line's indentation.
			unindented := strings.ReplaceAll("\n"+body, "\n"+indent, "\n")
			blocks = append(blocks, unindented[1:])
		}
	}
	return blocks
}

// Prose returns the page without its fenced code blocks.
func (p Page) Prose() string { return fencedBlock.ReplaceAllString(p.Text, "") }
