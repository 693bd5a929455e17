package kubernetes

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

const testToken = "planted-secret"

func writeKubeconfig(t *testing.T, dir, cluster, user, trailer string) string {
	t.Helper()
	file := filepath.Join(dir, "config")
	text := "current-context: a\ncontexts: [{name: a, context: {cluster: c, user: u}}, {name: b, context: {cluster: c, user: absent}}]\n" +
		"clusters: [{name: c, cluster: {" + cluster + "}}]\nusers: [{name: u, user: {" + user + "}}]\n" + trailer
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// Each kind of credential reaches the server. Paths are relative to the kubeconfig.
func TestCredentials(t *testing.T) {
	s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if got := r.Header.Get("Authorization"); got != "Bearer "+testToken {
			t.Errorf("Authorization is %q", got)
		}
		w.Header().Set("Content-Type", "application/json")
		io.WriteString(w, `{"kind":"NodeList","apiVersion":"v1","items":[{}]}`)
	}))
	defer s.Close()
	dir := t.TempDir()
	for name, content := range map[string]string{
		"ca.pem":     string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})),
		"token":      testToken,
		"credential": `{"apiVersion":"client.authentication.k8s.io/v1","kind":"ExecCredential","status":{"token":"` + testToken + `"}}`,
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, user := range []string{
		"token: " + testToken,
		"tokenFile: token",
		"exec: {apiVersion: client.authentication.k8s.io/v1, interactiveMode: Never, command: cat, args: ['" + filepath.Join(dir, "credential") + "']}",
	} {
		c, err := Open(writeKubeconfig(t, dir, "server: '"+s.URL+"', certificate-authority: ca.pem", user, ""), "")
		if err != nil {
			t.Fatalf("%s: %v", user, err)
		}
		if nodes, _, err := c.listNodes(t.Context()); err != nil || len(nodes) != 1 {
			t.Errorf("%s: got %d nodes, %v", user, len(nodes), err)
		}
	}
}

func TestInvalidKubeconfig(t *testing.T) {
	dir := t.TempDir()
	const server, token = "server: 'https://k:6443'", "token: " + testToken
	for name, c := range map[string]struct{ cluster, user, trailer, context, want string }{
		"unknown context":     {server, token, "", "z", "context was not found"},
		"unknown user":        {server, token, "", "b", "has no token"},
		"invalid YAML":        {server, token, "}: {", "", "invalid format"},
		"plain HTTP":          {"server: 'http://k'", token, "", "", "must start with https://"},
		"no verification":     {server + ", insecure-skip-tls-verify: true", token, "", "", "insecure-skip-tls-verify"},
		"no credentials":      {server, "", "", "", "has no token"},
		"invalid CA":          {server + ", certificate-authority-data: bm8=", token, "", "", "root certificates"},
		"invalid base64":      {server + ", certificate-authority-data: '%'", token, "", "", "invalid format"},
		"missing CA file":     {server + ", certificate-authority: nowhere", token, "", "", "no such file"},
		"invalid key pair":    {server, "client-certificate-data: bm8=, client-key-data: bm8=", "", "", "PEM"},
		"token of wrong type": {server, "token: [" + testToken + "]", "", "", "invalid format"},
	} {
		_, err := Open(writeKubeconfig(t, dir, c.cluster, c.user, c.trailer), c.context)
		if err == nil || !strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), testToken) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
	if _, err := Open(filepath.Join(dir, "missing"), ""); err == nil {
		t.Error("a missing file was accepted")
	}
}
