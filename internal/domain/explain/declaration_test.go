package explain

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
)

func TestEmptyingFileIsChange(t *testing.T) {
	before := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/a"}}}}
	after := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/a", Empty: true}}}}
	want := []DeclarationChange{{Ref: "file:/a", Change: "changed", Fields: []resource.Difference{{Field: "file.content", Want: `""`}}}}
	if diff := cmp.Diff(want, DeclarationChanges(before, after)); diff != "" {
		t.Errorf("DeclarationChanges returned other changes (-want +got):\n%s", diff)
	}
}
