package muster_test

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	moduleformat "muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/manifest"
	"muster.internal/internal/testbed"
)

var (
	markdownLink    = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	markdownHeading = regexp.MustCompile(`(?m)^#+ (.*)$`)
	notInAnchor     = regexp.MustCompile(`[^\pL\pN _-]`)
)

// A docLink points to a file of the repository and, optionally, to a heading in it.
type docLink struct{ file, anchor string }

// relativeLinks returns the page's links within the repository.
func relativeLinks(page testbed.Page) []docLink {
	var links []docLink
	for _, m := range markdownLink.FindAllStringSubmatch(page.Prose(), -1) {
		if strings.Contains(m[1], "://") {
			continue
		}
		file, anchor, _ := strings.Cut(m[1], "#")
		if file == "" {
			file = path.Base(page.Path)
		}
		links = append(links, docLink{path.Join(path.Dir(page.Path), file), anchor})
	}
	return links
}

// headingAnchor returns the anchor that GitHub gives a heading.
func headingAnchor(heading string) string {
	return strings.ReplaceAll(notInAnchor.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
}

func TestDocLinksResolve(t *testing.T) {
	pages := testbed.Pages(t, ".")
	headings := map[docLink]bool{}
	for _, page := range pages {
		for _, m := range markdownHeading.FindAllStringSubmatch(page.Prose(), -1) {
			headings[docLink{page.Path, headingAnchor(m[1])}] = true
		}
	}
	for _, page := range pages {
		for _, link := range relativeLinks(page) {
			if _, err := os.Stat(link.file); err != nil {
				t.Errorf("%s: broken link: %v", page.Path, err)
			} else if link.anchor != "" && !headings[link] {
				t.Errorf("%s: broken link: %s has no heading #%s", page.Path, link.file, link.anchor)
			}
		}
	}
}

func TestDocIndexListsEveryPage(t *testing.T) {
	const index = "docs/README.md"
	listed := map[string]bool{index: true}
	var files []string
	for _, page := range testbed.Pages(t, ".") {
		if page.Path == index {
			for _, link := range relativeLinks(page) {
				listed[link.file] = true
			}
		}
		if strings.HasPrefix(page.Path, "docs/") {
			files = append(files, page.Path)
		}
	}
	schemas, _ := filepath.Glob("docs/*/*.json")
	for _, file := range append(files, schemas...) {
		if !listed[file] {
			t.Errorf("%s does not link to %s", index, file)
		}
	}
}

// Every YAML example is a valid module, declaration, network or file for apply, unless it is for Kubernetes, Prometheus or cloud-init.
func TestDocExamplesParse(t *testing.T) {
	count := 0
	for _, page := range testbed.Pages(t, ".") {
		for i, example := range page.Blocks("yaml") {
			var err error
			switch {
			case strings.HasPrefix(example, "apiVersion:"), strings.HasPrefix(example, "# /etc/prometheus/"), strings.HasPrefix(example, "#cloud-config"):
				continue
			case strings.HasPrefix(example, "# raid1/step.yaml"):
				continue // TestStepOfTheGuide in package image reads it
			case strings.HasSuffix(page.Path, "replace-ansible-roles.md"):
				continue // its files refer to each other, and TestReplaceAnsibleRolesHowTo applies them
			case strings.HasPrefix(example, "network:"):
				_, err = resource.ParseNetwork(page.Path, []byte(example))
			case strings.HasPrefix(example, "# fleet/"), strings.Contains(example, "\nshipped: "):
				var set manifest.Set
				if set.Add(page.Path, []byte(example)); len(set.Errors) > 0 {
					err = &api.Problem{Errors: set.Errors}
				}
			case strings.HasPrefix(example, "module:"):
				_, err = moduleformat.ParseDraft(page.Path, []byte(example))
			default:
				_, err = resource.Parse(page.Path, []byte(example))
			}
			if count++; err != nil {
				t.Errorf("example %d: %v", i+1, err)
			}
		}
	}
	if count < 15 {
		t.Errorf("found only %d examples", count)
	}
}

// generatedPages are written by make generate.
var generatedPages = []string{"cli.md", "command-walkthrough.md", "lifecycles.md", "limits.md", "metrics.md", "parity.md", "permissions.md", "retention.md"}

// An operator must be able to finish the documentation, so an addition needs a deletion once it is full.
func TestDocsStayShort(t *testing.T) {
	const maxWords, maxTerms = 120_000, 50
	words, terms := 0, 0
	for _, page := range testbed.Pages(t, ".") {
		if !slices.Contains(generatedPages, path.Base(page.Path)) {
			words += len(strings.Fields(page.Text))
		}
		if page.Path == "docs/concepts/glossary.md" {
			terms = strings.Count(page.Text, "\n| ") - 1 // the first row is the heading
		}
	}
	if words > maxWords {
		t.Errorf("the documentation has %d hand-written words, want at most %d", words, maxWords)
	}
	if terms < 1 || terms > maxTerms {
		t.Errorf("the glossary has %d terms, want 1 to %d", terms, maxTerms)
	}
}
