package controlplane_test

import (
	"bytes"
	"io"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/credential"
	"muster.internal/internal/image"
)

// A package is served with a signature, backed up, and kept until it is removed.
func TestPackageLifetime(t *testing.T) {
	c, clock := OpenControl(t)
	ctx, admin, node := t.Context(), c.As(Root), c.As(api.Caller{NodeID: "n"})
	upload := func(name string) api.PackageFile {
		f := api.PackageFile{Name: name, Digest: image.DigestOf([]byte(name)), Size: int64(len(name))}
		if _, err := admin.AddPackage(ctx, f); !api.IsCode(err, api.CodeConflict) {
			t.Errorf("adding a package without its blob: %v", err)
		}
		if err := admin.PutBlob(ctx, f.Digest, f.Size, strings.NewReader(name)); err != nil {
			t.Fatal(err)
		}
		if _, err := admin.AddPackage(ctx, api.PackageFile{Name: name, Digest: f.Digest, Size: 1}); !api.IsCode(err, api.CodeInvalid) {
			t.Errorf("adding a package with the wrong size: %v", err)
		}
		if _, err := admin.AddPackage(ctx, f); err != nil {
			t.Fatal(err)
		}
		return f
	}
	old, kept := upload("muster-host_1_amd64.deb"), upload("muster-host_2_amd64.deb")
	clock.Advance(25 * time.Hour)
	if err := admin.RemovePackages(ctx, "1"); err != nil {
		t.Fatal(err)
	}
	if exists, err := c.Images.BlobExists(ctx, old.Digest); exists || err != nil {
		t.Errorf("the removed package's blob exists = %v, %v", exists, err)
	}
	if allowed, err := c.Images.BeginBlobDeletion(ctx, c.Core.Now(), c.Core.Now().Add(time.Minute), kept.Digest); allowed || err != nil {
		t.Errorf("another replica may delete the blob = %v, %v", allowed, err)
	}

	ref := api.PackageRef{Version: "2", Arch: "amd64", Format: api.DebPackage}
	if p, err := node.LinkPackage(ctx, ref); err != nil || p.PackageFile != kept || !credential.VerifyPackage(c.Core.Authority.PEM(), ref, p) {
		t.Errorf("got %#v, %v", p, err)
	}
	r, err := node.LinkPackageFile(ctx, ref)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if content, err := io.ReadAll(r); err != nil || !bytes.Equal(content, []byte(kept.Name)) {
		t.Errorf("got %q, %v", content, err)
	}
	ref.Arch = "arm64"
	if _, err := node.LinkPackage(ctx, ref); !api.IsCode(err, api.CodeNotFound) || !strings.Contains(err.Error(), "only amd64 deb") {
		t.Errorf("another architecture: %v", err)
	}

	if err := db.WithExport(ctx, filepath.Join(c.Core.Dir, "muster.db"), func(e *db.Export) error {
		used, err := control.UsedBlobsForTest(e)
		if len(used) != 1 || used[kept.Digest] != "package "+kept.Name {
			t.Errorf("a backup would include %v", used)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
}
