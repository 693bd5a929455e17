package image

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"muster.internal/api"
)

func TestDefaultRelease(t *testing.T) {
	for text, want := range map[string]string{
		"ID=debian\nVERSION_CODENAME=bookworm\n": "bookworm",
		"VERSION_CODENAME=\"trixie\"\n":          "trixie",
		"ID=ubuntu\nVERSION_CODENAME=noble\n":    "trixie",
		"":                                       "trixie",
	} {
		if got := defaultRelease(text); got != want {
			t.Errorf("%q: got %s, want %s", text, got, want)
		}
	}
}

func TestSourcesFollowTheImageRelease(t *testing.T) {
	list := filepath.Join(t.TempDir(), "debian.list")
	if err := os.WriteFile(list, []byte("# nearest first\nhttps://near.example/debian\tpriority:1\nhttps://far.example/debian\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	got := Options{Release: "trixie"}.sourcesOn([]string{"bookworm http://m.example/debian/", "sid http://m.example/debian/",
		"bookworm-backports http://m.example/debian/", "bookworm-proposed-updates http://m.example/debian/",
		"bookworm-security http://s.example/", "bookworm-updates mirror+file:" + list + "/"})
	want := []string{
		"deb http://m.example/debian/ trixie main non-free-firmware",
		"deb http://s.example/ trixie-security main non-free-firmware",
		"deb https://near.example/debian trixie-updates main non-free-firmware",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
	if got := (Options{Release: "bookworm"}).sourcesOn(nil); !slices.Contains(got, "deb http://deb.debian.org/debian/ bookworm main non-free-firmware") {
		t.Errorf("a system without package lists: got %q", got)
	}
}

func TestDefaultNameIsValid(t *testing.T) {
	if got := defaultName("6.12.122+deb13-amd64"); got != "linux-6.12.122-deb13-amd64" || !api.ValidStamp(got) {
		t.Errorf("got %s", got)
	}
}
