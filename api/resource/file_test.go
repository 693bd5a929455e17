package resource

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

var someChecksum = strings.Repeat("ab", 32)

func parseResources(t *testing.T, list string) Declaration {
	t.Helper()
	d, err := Parse("d", []byte("resources: ["+strings.ReplaceAll(list, "SUM", someChecksum)+"]"))
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// Binary content is exact, also after it has been sent as JSON.
func TestBinaryContent(t *testing.T) {
	for field, want := range map[string]string{
		"content: !!binary mQINBP+Aw8D+":       "\x99\x02\x0d\x04\xff\x80\xc3\xc0\xfe",
		"content: !!binary YQBi":               "a\x00b",
		"content: !!binary w6k=":               "é",
		`content_base64: "mQIN BP+A\n"`:        "\x99\x02\x0d\x04\xff\x80",
		`content: "\uFFFD \\ud800 \U0001F600"`: "\uFFFD \\ud800 😀",
	} {
		d, err := Parse("d", mustJSON(t, parseResources(t, "{file: {path: /a, "+field+"}}")))
		if err != nil {
			t.Fatal(err)
		}
		if got, err := d.Resources[0].File.Text(nil); got != want || err != nil {
			t.Errorf("%s: got %q, %v", field, got, err)
		}
	}
}

func TestInvalidPathResources(t *testing.T) {
	for text, want := range map[string]string{
		`resources: [{file: {path: /a, template: !!binary /w==}}]`:                   "resources[0].file.template: must be UTF-8",
		`{resources: [{symlink: {path: /a, target: !!binary /w==}}]}`:                "resources[0].symlink.target: must be UTF-8",
		`values: {content: !!binary /w==}`:                                           "values.content: must be UTF-8",
		`{"resources":[{"file":{"path":"/a","content":"` + "\xff" + `"}}]}`:          "must be UTF-8",
		`{"resources":[{"file":{"path":"/a","content":"\udcff"}}]}`:                  "half of a surrogate pair",
		`{"resources":[{"file":{"path":"/a","content":"\ud83d\u0041"}}]}`:            "half of a surrogate pair",
		`resources: [{file: {path: /a, content_base64: "a!"}}]`:                      "file.content_base64: illegal base64",
		`resources: [{file: {path: /a, content: x, url: "http://h/", sha256: SUM}}]`: "content and url are mutually exclusive",
		`resources: [{file: {path: /a, url: "http://h/"}}]`:                          "file.sha256: is required",
		`resources: [{file: {path: /a, sha256: SUM}}]`:                               "file.url: is required",
		`resources: [{archive: {path: /a, url: "ftp://u:hunter2@h/", sha256: SUM}}]`: "archive.url: must be an http or https URL",
		`resources: [{archive: {path: /a, url: "http://h/", sha256: abc}}]`:          "must be 64 hexadecimal digits",
		`resources: [{archive: {path: /usr/bin, url: "http://h/", sha256: SUM}}]`:    "archive.path: an archive replaces its whole directory",
		`resources: [{archive: {path: /var/lib, url: "http://h/", sha256: SUM}}]`:    "archive.path: an archive replaces its whole directory",
		`resources: [{file: {path: /a, validate: [sshd, -t]}}]`:                      `with "%s" for the file to check`,
		`resources: [{symlink: {path: /a}}]`:                                         "symlink.target: is required",
		`resources: [{symlink: {path: /a, target: b}}, {file: {path: /a/c}}]`:        "which resources[0] declares as a symlink",
	} {
		_, err := Parse("d", []byte(strings.ReplaceAll(text, "SUM", someChecksum)))
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
	if _, err := Parse("d", []byte(`{"values":{"a":"\ud83d\ude00 \\ud800"}}`)); err != nil {
		t.Error(err)
	}
}

func TestCodenameFact(t *testing.T) {
	const file = `resources: [{file: {path: /a, template: "{{ os_codename }}"}}]`
	if _, err := Parse("d", []byte(file)); err != nil {
		t.Error(err)
	}
	if _, err := Parse("d", []byte("values: {os_codename: sid}\n"+file)); err == nil {
		t.Error("a value has the name of a fact")
	}
}

func TestRedactedDownloads(t *testing.T) {
	d := parseResources(t, `{file: {path: /a, url: "https://hunter2:hun@ter2@h/a@b", sha256: SUM}}, {archive: {path: /b, url: "https://h/b?token=hunter2", sha256: SUM}},
		{file: {path: /c, secret: true, content_base64: hunter2A}}, {file: {path: /d, url: "https://h/d@1", sha256: SUM}}`)
	text := mustJSON(t, d.Redacted(AsHash).Redacted(AsHash))
	if s := string(text); strings.Contains(s, "ter2") || !strings.Contains(s, `"https://h/a@b#sha256:`) || !strings.Contains(s, `"https://h/d@1"`) {
		t.Error(s)
	}
	shown, err := Parse("d", text)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		if one := (Declaration{Resources: shown.Resources[i : i+1]}); one.CheckNotRedacted() == nil {
			t.Errorf("resource %d could be applied with its hash", i+1)
		}
	}
	if diff := cmp.Diff(d, shown.Unredacted(&d)); diff != "" {
		t.Error(diff)
	}
	// Credentials must not follow a hash to another server.
	shown.Resources[0].File.URL = strings.Replace(shown.Resources[0].File.URL, "//h/", "//other/", 1)
	if back := shown.Unredacted(&d); back.CheckNotRedacted() == nil {
		t.Error(back.Resources[0].File.URL)
	}
}
