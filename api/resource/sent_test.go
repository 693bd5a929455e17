package resource

import (
	"fmt"
	"strings"
	"testing"
)

// What no host would take is said before it is sent: each bound, and the first of
// several mistakes. The length is held to a small limit here: what is long takes
// long to write.
func TestCheckSent(t *testing.T) {
	const limit = 1 << 20
	files := func(n int, content string) (d Declaration) {
		for i := range n {
			d.Resources = append(d.Resources, Resource{File: &File{Path: "/srv/" + strings.Repeat("a", 1+i), Content: content}})
		}
		return d
	}
	many := Declaration{Resources: make([]Resource, MaxResources+1)}
	paths := Declaration{}
	for i := range 50 {
		paths.Resources = append(paths.Resources, Resource{Directory: &Directory{Path: fmt.Sprintf("/srv/%d%s", i, strings.Repeat("<", 4000))}})
	}
	long := Declaration{Resources: []Resource{{Container: &Container{Name: "web", Image: "web", Command: []string{strings.Repeat("x", limit)}}}}}
	for _, c := range []struct {
		what string
		d    Declaration
		want string
	}{
		{"it is good", files(3, "x"), ""},
		{"escapes make it long", files(9, strings.Repeat("\x01", limit/50)), "it is longer than 1 MiB"},
		{"it might have been long", files(9, strings.Repeat("x", limit/50)), ""},
		{"paths make it long", paths, "it is longer than 1 MiB"},
		{"a list is long", long, "it is longer than 1 MiB"},
		{"too many", many, "resources: there are more than 20000 (and 20001 more)"},
		{"from afar", Declaration{Resources: []Resource{{Action: &Action{Name: "a", Command: []string{"true"}}}}}, "may not be declared from afar"},
		{"an empty path", Declaration{Resources: []Resource{{File: &File{}}}}, "must be said"},
	} {
		err := c.d.checkSent(limit)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %.200v, want %q", c.what, err, c.want)
		}
	}
}
