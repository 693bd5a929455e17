package container

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/distribution/reference"
	"github.com/moby/moby/api/pkg/authconfig"
	"github.com/moby/moby/api/types/registry"

	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/proto/textfile"
)

// savedLogins lists the files in which docker login and podman login save root's
// credentials (containers-auth.json(5)). Credential helpers are not supported.
var savedLogins = []string{"/root/.docker/config.json", "/run/containers/0/auth.json", "/root/.config/containers/auth.json"}

// registryAuth returns the encoded login for pulling r's image. It uses the login that r declares,
// or else the first login for the image's registry that is saved in one of the given files.
// Without either it returns "".
func registryAuth(r *resource.Container, files []string) (string, error) {
	image, err := reference.ParseNormalizedNamed(r.Image)
	if err != nil {
		return "", err
	}
	host := reference.Domain(image)
	if l := r.Registry; l != nil {
		password, err := textfile.From(safepath.ReadFile(l.PasswordFile))
		if err != nil {
			return "", fmt.Errorf("cannot read the registry password: %w; declare it as a secret file before the container", err)
		}
		return authconfig.Encode(registry.AuthConfig{
			ServerAddress: host,
			Username:      l.Username,
			Password:      strings.TrimRight(string(password), "\r\n"),
		})
	}
	for _, file := range files {
		if user, password, found := findSavedLogin(file, host); found {
			return authconfig.Encode(registry.AuthConfig{ServerAddress: host, Username: user, Password: password})
		}
	}
	return "", nil
}

// findSavedLogin returns the login for a registry. A missing or malformed file has none.
func findSavedLogin(file, host string) (user, password string, found bool) {
	var saved struct {
		Auths map[string]struct{ Auth string }
	}
	text, err := textfile.From(safepath.ReadFile(file))
	if err != nil {
		return "", "", false
	}
	if err := json.Unmarshal(text, &saved); err != nil {
		return "", "", false
	}
	keys := []string{host, "https://" + host, "http://" + host}
	if host == "docker.io" {
		keys = append(keys, "https://index.docker.io/v1/") // Docker's name for Docker Hub
	}
	for _, key := range keys {
		pair, _ := base64.StdEncoding.DecodeString(saved.Auths[key].Auth)
		user, password, found = strings.Cut(string(pair), ":")
		if found {
			break
		}
	}
	return user, password, found
}
