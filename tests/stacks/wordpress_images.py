"""Images of Debian's WordPress and MariaDB, which take the variables of the official ones."""

from testnet.installing import bootstrap_debian, cached, debian_release

MARIADB = """#!/bin/sh
install -d -o mysql /run/mysqld
cat >/run/mysqld/init.sql <<SQL
CREATE DATABASE IF NOT EXISTS $MARIADB_DATABASE;
GRANT ALL ON $MARIADB_DATABASE.* TO '$MARIADB_USER'@'%' IDENTIFIED BY '$MARIADB_PASSWORD';
SQL
exec mariadbd --user=mysql --bind-address=0.0.0.0 --skip-name-resolve --init-file=/run/mysqld/init.sql
"""
WORDPRESS = """#!/bin/sh
cat >/etc/wordpress/config-default.php <<PHP
<?php
define('DB_HOST', '$WORDPRESS_DB_HOST');
define('DB_NAME', '$WORDPRESS_DB_NAME');
define('DB_USER', '$WORDPRESS_DB_USER');
define('DB_PASSWORD', '$WORDPRESS_DB_PASSWORD');
define('WP_CONTENT_DIR', '/var/lib/wordpress/wp-content');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
PHP
sed -i s,/var/www/html,/usr/share/wordpress, /etc/apache2/sites-available/000-default.conf
. /etc/apache2/envvars
mkdir -p $APACHE_RUN_DIR /run/lock/apache2
rm -f $APACHE_PID_FILE
exec apache2 -DFOREGROUND
"""
# The packages, the start script and the port of each image.
IMAGES = {"mariadb": ("mariadb-server", MARIADB, 3306), "wordpress": ("wordpress,apache2,libapache2-mod-php", WORDPRESS, 80)}


def archive(name):
    packages, script, _ = IMAGES[name]
    release = debian_release()

    def create(directory):
        directory.mkdir()
        (directory / "start").write_text(script)

        unused = [f"--dpkgopt=path-exclude=/usr/share/{part}/*" for part in ("doc", "man", "locale")]
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", *unused, f"--include={packages}", f"--customize-hook=upload {directory}/start /start"]
        bootstrap_debian(release, directory / "image.tar", *options)

    return cached(f"image-{name}-{release}-1", create) / "image.tar"


def load(engine, name):
    changes = ['CMD ["sh", "/start"]', f"EXPOSE {IMAGES[name][2]}", "ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
    engine.run("import", *(f"--change={change}" for change in changes), archive(name), name)
