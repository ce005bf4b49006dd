-- The application's own database, which has nothing to do with Nacos.
CREATE DATABASE shop;
USE shop;

CREATE TABLE orders (id bigint PRIMARY KEY, item varchar(255));
