# nginx with one static site in place of Debian's default site.
#
# nginx -t can check only a main configuration file. A mistake in the site makes the reload
# fail instead: nginx keeps its old configuration, and confirm restores the old file.
confirm: 2m
resources:
  - package: {name: nginx}

  - directory: {path: /var/www/example}
  - file: {path: /var/www/example/index.html, template: "<h1>Hello from {{ hostname }}</h1>\n"}

  - symlink: {path: /etc/nginx/sites-enabled/default}
    absent: true
    adopt: true # the package creates this link
    resolve: take
  - file:
      path: /etc/nginx/sites-available/example
      content: |
        server {
          listen 80 default_server;
          listen [::]:80 default_server;
          root /var/www/example;
        }
  - symlink: {path: /etc/nginx/sites-enabled/example, target: ../sites-available/example}

  - file:
      path: /etc/nginx/nginx.conf
      content: |
        user www-data;
        worker_processes auto;
        pid /run/nginx.pid;
        error_log /var/log/nginx/error.log;
        include modules-enabled/*.conf;
        events {}
        http {
          server_tokens off;
          access_log /var/log/nginx/access.log;
          include mime.types;
          include conf.d/*.conf;
          include sites-enabled/*;
        }
      validate: [nginx, -t, -c, "%s"]
    adopt: true
    resolve: take

  - service:
      name: nginx
      reload_on:
        - symlink:/etc/nginx/sites-enabled/default
        - file:/etc/nginx/sites-available/example
        - symlink:/etc/nginx/sites-enabled/example
        - file:/etc/nginx/nginx.conf
    adopt: true # it may be running already
    resolve: take
