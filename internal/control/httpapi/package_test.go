package httpapi_test

import (
	"errors"
	"io"
	"strings"

	"muster.internal/api"
)

func (s session) Packages(_ ctx, f api.PackageFilter) (api.Page[api.AgentPackage], error) {
	return fakeResult[api.Page[api.AgentPackage]](s.f, "Packages", f)
}

func (s session) AddPackage(_ ctx, f api.PackageFile) (api.AgentPackage, error) {
	return fakeResult[api.AgentPackage](s.f, "AddPackage", f)
}

func (s session) RemovePackages(_ ctx, version string) error {
	return s.f.recordCall("RemovePackages", version)
}

func (s session) LinkPackage(_ ctx, ref api.PackageRef) (api.SignedPackage, error) {
	return fakeResult[api.SignedPackage](s.f, "LinkPackage", ref)
}

func (s session) LinkPackageFile(_ ctx, ref api.PackageRef) (io.ReadCloser, error) {
	if err := s.f.recordCall("LinkPackageFile", ref); err != nil {
		return nil, err
	}
	return io.NopCloser(strings.NewReader(blobText)), nil
}

func init() {
	methodCalls = append(methodCalls,
		callList("Packages", "viewer", allServices.Packages),
		call1("AddPackage", "admin", allServices.AddPackage),
		call1("RemovePackages", "admin", noResult(allServices.RemovePackages)),
		call1("LinkPackage", "node", allServices.LinkPackage),
		call1("LinkPackageFile", "node", func(e allServices, c ctx, ref api.PackageRef) (string, error) {
			r, err := e.LinkPackageFile(c, ref)
			if err != nil {
				return "", err
			}
			b, err := io.ReadAll(r)
			return string(b), errors.Join(err, r.Close())
		}),
	)
}
