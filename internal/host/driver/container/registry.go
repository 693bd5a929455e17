package container

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/distribution/reference"
	"github.com/moby/moby/api/pkg/authconfig"
	"github.com/moby/moby/api/types/registry"
	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/proto/textfile"
)

// savedLogins lists the files in which docker login and podman login save root's
// credentials (containers-auth.json(5)). Credential helpers are not supported.
var savedLogins = []string{"/root/.docker/config.json", "/run/containers/0/auth.json", "/root/.config/containers/auth.json"}

// maxLoginBytes bounds a password file or a file of saved logins.
const maxLoginBytes = 1 << 20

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
		password, err := textfile.From(readLoginFile(l.PasswordFile))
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
	text, err := textfile.From(readLoginFile(file))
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

// readLoginFile reads a small regular file. Reading a pipe or a device could block or never end.
func readLoginFile(name string) ([]byte, error) {
	f, err := os.OpenFile(name, os.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > maxLoginBytes {
		return nil, fmt.Errorf("%s is not a regular file of at most 1 MiB", name)
	}
	return io.ReadAll(io.LimitReader(f, maxLoginBytes))
}
