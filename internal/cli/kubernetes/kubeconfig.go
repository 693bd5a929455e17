package kubernetes

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"k8s.io/client-go/tools/clientcmd"
)

// Open returns a client for the named context of a kubeconfig file, or for the file's current context
// if the name is empty. Tokens, client certificates and exec credential plugins work as
// in kubectl. Plain HTTP and insecure-skip-tls-verify are rejected.
func Open(file, context string) (*Cluster, error) {
	if _, err := os.ReadFile(file); err != nil {
		return nil, fmt.Errorf("cannot read kubeconfig: %w", err)
	}
	c, err := loadCluster(file, context)
	if err != nil {
		return nil, fmt.Errorf("cannot use kubeconfig %s: %w", file, err)
	}
	return c, nil
}

func loadCluster(file, context string) (*Cluster, error) {
	kubeconfig, err := (&clientcmd.ClientConfigLoadingRules{ExplicitPath: file}).Load()
	if err != nil {
		// The parser's error is not returned, because it could quote a secret from the file.
		return nil, errors.New(`invalid format; check it with "kubectl config view"`)
	}
	config, err := clientcmd.NewNonInteractiveClientConfig(*kubeconfig, context, &clientcmd.ConfigOverrides{}, nil).ClientConfig()
	if err != nil {
		return nil, err
	}
	hasCertificate := config.CertFile != "" || config.CertData != nil
	switch {
	case !strings.HasPrefix(config.Host, "https://"):
		return nil, fmt.Errorf("server %.80q must start with https://", config.Host)
	case config.Insecure:
		return nil, errors.New("insecure-skip-tls-verify is not allowed; set certificate-authority instead")
	case config.BearerToken == "" && !hasCertificate && config.ExecProvider == nil:
		return nil, errors.New("the context's user has no token, client certificate or exec plugin")
	}
	return newCluster(config)
}
