package cli

import (
	"archive/tar"
	"compress/gzip"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/testbed/pgtest"
)

// readBundle returns the files of a support bundle by name.
func readBundle(t *testing.T, path string) map[string]string {
	t.Helper()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the bundle is not private: %v, %v", info, err)
	}
	compressed, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for archive := tar.NewReader(compressed); ; {
		h, err := archive.Next()
		if err == io.EOF {
			return files
		} else if err != nil {
			t.Fatal(err)
		}
		content, err := io.ReadAll(archive)
		if err != nil {
			t.Fatal(err)
		}
		files[strings.TrimPrefix(h.Name, "muster-support/")] = string(content)
	}
}

// encodingsOf returns the forms that a secret takes as text, in hex, and in base64 at any offset.
func encodingsOf(secret string) []string {
	all := []string{secret, hex.EncodeToString([]byte(secret)), strings.ToUpper(hex.EncodeToString([]byte(secret)))}
	for skip := range 3 {
		whole := []byte(secret[skip : skip+(len(secret)-skip)/3*3])
		all = append(all, base64.StdEncoding.EncodeToString(whole), base64.URLEncoding.EncodeToString(whole))
	}
	return all
}

func TestSupportBundleHoldsNoSecrets(t *testing.T) {
	t.Parallel()
	const marker = "plantedsecret"
	f := newTestFleet(t, 1)
	f.addNode("SIM00001", "web1")
	secrets := []string{marker, f.vars["MUSTER_KEY"]}
	// plant runs a command in which @@ stands for the marker, and returns its output.
	plant := func(stdin, command string) string {
		t.Helper()
		return f.expect(exitOK, strings.ReplaceAll(stdin, "@@", marker), strings.ReplaceAll(command, "@@", marker))
	}
	plant("@@-value", "secret set password")
	plant(`
values: {token: @@-variable}
resources:
  - file: {path: /etc/plain, content: @@-content}
  - file: {path: /etc/template, template: "@@-template {{ token }} {{ secret_password }}", secret: true}
  - container: {name: app, image: "registry.example.net/app:1", environment: {TOKEN: @@-environment}}
`, "node declare web1 - --wait --timeout 2m")
	plant(`
module: mailer
place: {each_node: true}
values: {relay: @@-module-variable}
resources:
  - file: {path: /etc/mailer, content: @@-module-content}
`, "module add - --wait --timeout 2m")
	plant("", "boot set web1 --kernel-arg token=@@-kernel")
	plant("", "policy set --node-config ntp_hosts=@@-config")
	plant("", "node note web1 @@-note")
	plant("", "node label web1 token=@@-label")
	plant("", "blueprint disable --reason @@-reason")
	plant("@@-root-password\n", "registration root-password web1")
	plant("@@-operator-password\n", "operator create ada --role viewer")
	if db, err := pgtest.Start(); err == nil { // adding a provider checks its credential
		defer db.Stop()
		for _, statement := range []string{`CREATE ROLE "` + marker + `-user" LOGIN SUPERUSER`, `CREATE DATABASE "` + marker + `-database"`} {
			if _, err := db.Admin.Exec(statement); err != nil {
				t.Fatal(err)
			}
		}
		plant("postgres://@@-user:@@-password@"+db.Address()+"/@@-database\n", "provider add app")
	} else if !errors.Is(err, pgtest.ErrNoPostgres) {
		t.Fatal(err)
	}
	hook := plant("http://127.0.0.1:1/@@-path?token=@@-query\n", "webhook add pager -")
	f.expect(exitFailed, "", "webhook test pager")
	secrets = append(secrets, regexp.MustCompile(`whsec_\S+`).FindString(hook), strings.TrimSpace(plant("", "token issue")))
	booterKey := strings.TrimSpace(plant("", "key create --scope booter --comment @@-comment"))
	secrets = append(secrets, booterKey)

	ca, err := os.ReadFile(f.vars["MUSTER_CA"])
	if err != nil {
		t.Fatal(err)
	}
	booter, err := client.New(f.dev.URL(), booterKey, client.Trust{CA: ca})
	if err != nil {
		t.Fatal(err)
	}
	defer booter.Close()
	if err := booter.ReportBooter(t.Context(), api.BooterStatus{Booter: "other", Errors: []string{"cannot fetch " + marker}}); err != nil {
		t.Fatal(err)
	}
	if _, err := booter.WithToken("").Login(t.Context(), api.Login{Name: marker, Password: marker}); err == nil {
		t.Fatal("logged in with a password in place of the name")
	}
	f.eventually("status", marker) // so a copy of the status would leak

	path := filepath.Join(f.dir, "bundle.tar.gz")
	f.succeed("support-bundle -o json "+path, `"missing": \{\}`)
	files := readBundle(t, path)
	for name, content := range files {
		for _, secret := range secrets {
			if len(secret) < len(marker) {
				t.Fatalf("%q is not a secret", secret)
			}
			if slices.ContainsFunc(encodingsOf(secret), func(s string) bool { return strings.Contains(content, s) }) {
				t.Errorf("%s contains %s:\n%s", name, secret, content)
			}
		}
	}
	for name, want := range map[string]string{
		"versions.json": `"musterd"`, "doctor.json": "booter other reports 1 error", "status.json": "planning_stopped", "metrics.txt": `muster_doctor_status{check="images"} 0`,
		"nodes.json": `"hostname": "web1"`, "machines.json": "SIM00001", "audit.json": `"to": "approved"`, "config/modules.json": "mailer", "config/webhooks.json": "pager",
	} {
		if !strings.Contains(files[name], want) {
			t.Errorf("%s lacks %s:\n%s", name, want, files[name])
		}
	}
	f.expect(exitFailed, "", "support-bundle "+path, "already exists")

	f.succeed("support-bundle "+path+".1 --key-file "+f.writeFile("key", f.succeed("key create --scope read_only")), "left out audit.json")
	f.succeed("support-bundle "+path+".2 --url https://127.0.0.1:1", "left out status.json")
	if files = readBundle(t, path+".2"); !strings.Contains(files["doctor.json"], "refused") {
		t.Errorf("without a control plane: %v", files)
	}
}

// A field that was renamed or misspelled would silently drop out of the bundle.
func TestSupportBundleFieldsExist(t *testing.T) {
	var exists func(typ reflect.Type, path string) bool
	exists = func(typ reflect.Type, path string) bool {
		first, rest, _ := strings.Cut(path, ".")
		switch {
		case path == "" || first == "*" && rest == "":
			return true
		case typ.Kind() == reflect.Pointer || typ.Kind() == reflect.Slice:
			return exists(typ.Elem(), path)
		case typ.Kind() == reflect.Map:
			return first == "*" && exists(typ.Elem(), rest)
		}
		return typ.Kind() == reflect.Struct && slices.ContainsFunc(reflect.VisibleFields(typ), func(f reflect.StructField) bool {
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			return name == first && exists(f.Type, rest)
		})
	}
	for _, part := range bundleParts {
		for _, field := range part.fields {
			if !exists(part.source, field) {
				t.Errorf("%s: %s has no field %s", part.file, part.source, field)
			}
		}
	}
}
