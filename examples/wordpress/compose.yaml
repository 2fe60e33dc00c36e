# WordPress on two hosts with one database. Only the labels and the profile concern the mesh; docs/guides/containers.md explains them.
name: blog

services:
  db:
    image: mariadb
    profiles: [database]
    restart: always
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD: ${DB_PASSWORD:?}
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
    volumes: [data:/var/lib/mysql]
    labels:
      starling.enable: "true"
      starling.protocol: tcp

  wordpress:
    image: wordpress
    restart: always
    depends_on:
      db: { condition: service_started, required: false }
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD: ${DB_PASSWORD:?}
    labels:
      starling.enable: "true"
      starling.public: blog.example.com
      starling.replicated: "true"

volumes:
  data:
