package client

import (
	"context"
	"io"

	"muster.internal/api"
)

func (c *Client) Packages(ctx context.Context, f api.PackageFilter) (api.Page[api.AgentPackage], error) {
	return fetch[api.Page[api.AgentPackage]](ctx, c, get("/v1/packages").withFilter(f))
}

func (c *Client) AddPackage(ctx context.Context, f api.PackageFile) (api.AgentPackage, error) {
	return fetch[api.AgentPackage](ctx, c, postOnce(f, "/v1/packages"))
}

func (c *Client) RemovePackages(ctx context.Context, version string) error {
	return c.do(ctx, remove("/v1/packages", version))
}

func (c *Client) LinkPackage(ctx context.Context, ref api.PackageRef) (api.SignedPackage, error) {
	return fetch[api.SignedPackage](ctx, c, get("/v1/link/packages", ref.Version, ref.Arch, string(ref.Format)).withCertificate())
}

func (c *Client) LinkPackageFile(ctx context.Context, ref api.PackageRef) (io.ReadCloser, error) {
	return c.download(ctx, get("/v1/link/packages", ref.Version, ref.Arch, string(ref.Format), "file").withCertificate())
}
